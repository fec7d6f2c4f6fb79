-- The outbox of weft, format 2, for PostgreSQL 13 or later. An application inserts rows inside its own transactions:
--
--   INSERT INTO weft_outbox (commands) VALUES ('[["LPUSH", "queue", "job"], ["DEL", "item:7"]]');
--
-- It may also call weft_outbox_script. All other tables and functions belong to `weft outbox`.
--
-- Run this as one transaction. It creates an outbox, or migrates one of format 1 and keeps its rows. It may be run again.

CREATE TABLE IF NOT EXISTS weft_outbox_state (
    one_row      boolean PRIMARY KEY DEFAULT true CHECK (one_row),
    format       integer NOT NULL,
    -- The key of the cursor in Redis ends with it.
    name         uuid NOT NULL DEFAULT gen_random_uuid(),
    deletes_only boolean NOT NULL,
    -- Whether a relay has seen the cursor in Redis.
    started      boolean NOT NULL DEFAULT false,
    -- How often the cursor was moved. What a relay has read before a move is void.
    moves        bigint NOT NULL DEFAULT 0,
    -- The log has all positions from `oldest` to `numbered`. Redis is known to have applied those up to `applied`.
    oldest       bigint NOT NULL DEFAULT 0,
    applied      bigint NOT NULL DEFAULT 0,
    numbered     bigint NOT NULL DEFAULT 0
);

DO $$
BEGIN
    -- Relays lock this table first too, so they cannot deadlock with a migration.
    LOCK TABLE weft_outbox_state;
    IF EXISTS (SELECT FROM weft_outbox_state WHERE format > 2) THEN
        RAISE 'the outbox has a later format than 2; use the SQL of a newer weft';
    END IF;
    IF :deletes_only AND EXISTS (SELECT FROM weft_outbox_state WHERE NOT deletes_only) THEN
        RAISE 'this schema has an ordinary outbox already; create one that only deletes in another schema';
    END IF;
    -- In format 1, this function has no result.
    IF EXISTS (SELECT FROM pg_proc JOIN pg_namespace ON pg_namespace.oid = pronamespace
            WHERE nspname = current_schema() AND proname = 'weft_outbox_number' AND prorettype = 'void'::regtype) THEN
        DROP FUNCTION weft_outbox_number(bigint);
    END IF;
END $$;

CREATE TABLE IF NOT EXISTS weft_outbox (
    -- With a larger cache, a later row could get a lower id.
    id       bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    commands json NOT NULL,
    created  timestamptz NOT NULL DEFAULT clock_timestamp()
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000);

-- Committed rows move here, and get their position in the order of Redis. Ids would not do, because they commit out of order.
CREATE TABLE IF NOT EXISTS weft_outbox_log (
    position bigint PRIMARY KEY,
    -- Random. A database that has lost commits gives the same position to another row, but never the same token.
    token    uuid NOT NULL,
    id       bigint NOT NULL,
    created  timestamptz NOT NULL,
    numbered timestamptz NOT NULL DEFAULT now(),
    -- skipping: an operator wants it skipped. skipped: none of its commands has run. closed: skipped, and then retried or dismissed.
    -- failed: it was applied, and a command has returned an error.
    state    text CHECK (state IN ('skipping', 'skipped', 'closed', 'failed')),
    error    text,
    commands text NOT NULL
);
CREATE INDEX IF NOT EXISTS weft_outbox_log_state ON weft_outbox_log (state, position) WHERE state IS NOT NULL;

-- Ranges of positions that were applied, but whose replies no relay has recorded. A command in them may have failed.
CREATE TABLE IF NOT EXISTS weft_outbox_unanswered (first bigint NOT NULL, last bigint PRIMARY KEY);

-- The texts of scripts, by their SHA-256. Applications insert only into the second table, and relays move its rows to the first.
-- With a single table, a unique name would make one application wait for another, and SERIALIZABLE would make one of them fail.
CREATE TABLE IF NOT EXISTS weft_outbox_scripts (name text PRIMARY KEY, body text NOT NULL);
CREATE TABLE IF NOT EXISTS weft_outbox_new_scripts (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), name text NOT NULL, body text NOT NULL);
-- IF NOT EXISTS would lock the table, and could deadlock with an application.
DO $$
BEGIN
    IF to_regclass(format('%I.weft_outbox_new_scripts_name', current_schema())) IS NULL THEN
        CREATE INDEX weft_outbox_new_scripts_name ON weft_outbox_new_scripts (name);
    END IF;
END $$;

-- The size of a stored script, or null. A SERIALIZABLE transaction does not look among the new ones, because others insert there.
CREATE OR REPLACE FUNCTION weft_outbox_script_bytes(wanted text) RETURNS integer LANGUAGE plpgsql STABLE AS $$
DECLARE
    bytes integer := (SELECT octet_length(body) FROM weft_outbox_scripts WHERE name = wanted);
BEGIN
    IF bytes IS NULL AND current_setting('transaction_isolation') <> 'serializable' THEN
        bytes := (SELECT octet_length(body) FROM weft_outbox_new_scripts WHERE name = wanted LIMIT 1);
    END IF;
    RETURN bytes;
END $$;

-- Stores a script unless it is known, and returns its name. In a row, the word {"script": name} stands for its text.
CREATE OR REPLACE FUNCTION weft_outbox_script(script text) RETURNS text LANGUAGE plpgsql STRICT AS $$
DECLARE
    digest text := encode(sha256(convert_to(script, 'UTF8')), 'hex');
BEGIN
    IF weft_outbox_script_bytes(digest) IS NULL THEN
        INSERT INTO weft_outbox_new_scripts (name, body) VALUES (digest, script);
    END IF;
    RETURN digest;
END $$;

-- Refuses a row that a relay would have to skip, while the application can still roll back. Its argument says whether the outbox only
-- deletes. An error repeats no argument of a command.
CREATE OR REPLACE FUNCTION weft_outbox_check() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    -- The number of words that each known command needs, or at least needs if it is negative. A row cannot have those with 0.
    arities CONSTANT jsonb := '{
:arities
    }'::jsonb;
    -- The text is valid JSON already. A cast to jsonb would hide the difference between 100 and 1e2.
    shape CONSTANT text := $re$(?x) ^ \s* \[ \s* (?: \[ (?: \s* (?:
            " (?: [^"\\] | \\[^u] | \\u[^dD] | \\u[dD][0-7] | \\u[dD][89abAB]..\\u[dD][c-fC-F] )* "
            | 0 | -?[1-9][0-9]*
            | \{ \s* "(?:base64|script)" \s* : \s* "[^"]*" \s* \}
        ) \s* [],] )+ [\s,]* )* \] \s* \Z $re$;
    source text COLLATE "C" := NEW.commands;
    bytes bigint := octet_length(source);
    listed jsonb;
    command jsonb;
    name text COLLATE "C";
    arity integer;
    uses bigint;
    script_bytes integer;
    problem text;
BEGIN
    IF bytes > :row_bytes_max THEN
        RAISE check_violation USING MESSAGE = 'weft_outbox: the row has more than :row_bytes_max bytes; split it';
    END IF;
    IF source IS NULL OR source !~ shape THEN
        RAISE check_violation USING MESSAGE = 'weft_outbox: the row is not a list of commands, such as [["DEL", "key"]]',
            HINT = 'A word is a string of Unicode, an integer, {"base64": "..."} or {"script": "..."}. Write other numbers as strings.';
    END IF;
    -- jsonb cannot hold a zero byte, or a character that the database's encoding lacks. The checks below do not need these.
    IF strpos(source, $re$\u$re$) > 0 THEN
        source := regexp_replace(source, $re$\\u(?!00[2-7])$re$, $re$\\t$re$, 'g');
    END IF;
    listed := source::jsonb;
    IF listed @? '$[*][*] ? (@ < -9223372036854775808 || @ > 18446744073709551615)' THEN
        RAISE check_violation USING MESSAGE = 'weft_outbox: an integer has more than 64 bits; write it as a string';
    END IF;
    IF listed @? '$[*][*].base64 ? (!(@ like_regex
        "^(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$"))' THEN
        RAISE check_violation USING MESSAGE = 'weft_outbox: a word is not valid Base64, with padding and without line breaks';
    END IF;

    FOR number IN 1 .. jsonb_array_length(listed) LOOP
        command := listed -> (number - 1);
        -- The relay judges a name in Base64.
        CONTINUE WHEN command -> 0 ? 'base64' AND jsonb_typeof(command -> 0) = 'object';
        name := command ->> 0;
        name := lower(name);
        arity := arities -> name;
        IF arity = 0 THEN
            arity := coalesce(arities -> (name || '|' || lower((command ->> 1) COLLATE "C")), '0');
        END IF;
        problem := CASE
            WHEN TG_ARGV[0] = 'true' AND name NOT IN ('del', 'unlink', 'select') THEN 'is not DEL or UNLINK, and this outbox only deletes'
            WHEN name = 'evalsha' THEN 'would fail on a server that has lost its scripts; use EVAL with weft_outbox_script, or FCALL'
            WHEN arity = 0 OR arity IS NULL AND name !~ '^[!-~]{1,64}$' THEN 'is not a command that writes the keys that it names'
            WHEN jsonb_array_length(command) < abs(arity) OR arity > 0 AND jsonb_array_length(command) > arity
                THEN 'has the wrong number of arguments'
            WHEN name = 'select' AND command ->> 1 !~ '^(0|[1-9][0-9]{0,8})$' THEN 'needs the number of a database'
        END;
        IF problem IS NOT NULL THEN
            RAISE check_violation
            USING MESSAGE = format('weft_outbox: command %s, %L, %s', number, upper(substring(name FROM '^[!-~]{0,32}')), problem);
        END IF;
    END LOOP;

    IF listed @? '$[*][*].script' THEN
        FOR name, uses IN SELECT word #>> '{}', count(*) FROM jsonb_path_query(listed, '$[*][*].script') AS word GROUP BY 1 LOOP
            EXECUTE format('SELECT %I.weft_outbox_script_bytes($1)', TG_TABLE_SCHEMA) INTO script_bytes USING name;
            IF name !~ '^[0-9a-f]{64}$' OR script_bytes IS NULL AND current_setting('transaction_isolation') <> 'serializable' THEN
                RAISE check_violation USING MESSAGE = 'weft_outbox: the row names a script that weft_outbox_script has not stored';
            END IF;
            bytes := bytes + uses * coalesce(script_bytes, 0);
        END LOOP;
        IF bytes > :row_bytes_max THEN
            RAISE check_violation USING MESSAGE = 'weft_outbox: with its scripts, the row has more than :row_bytes_max bytes; split it';
        END IF;
    END IF;
    RETURN NEW;
END $$;

-- Gives empty tables their first rows. A relay calls it too, because a dump of the schema or a TRUNCATE leaves none.
CREATE OR REPLACE FUNCTION weft_outbox_start() RETURNS void LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
    -- Until a restore has loaded all rows, the primary key is missing, and this fails.
    INSERT INTO weft_outbox_state (format) VALUES (2) ON CONFLICT (one_row) DO NOTHING;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    IF EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = 'weft_outbox_state'::regclass::oid) THEN
        RAISE 'weft_outbox_state is empty, and a subscription has yet to copy it';
    END IF;
    IF EXISTS (SELECT FROM weft_outbox_log) THEN
        RAISE 'weft_outbox_state is empty, but weft_outbox_log is not; restore the one, or empty the other to start anew';
    END IF;
    DELETE FROM weft_outbox_unanswered;
    INSERT INTO weft_outbox_log (position, token, id, created, commands) VALUES (0, gen_random_uuid(), 0, now(), '[]');
END $$;

-- The highest id that this database has given out.
CREATE OR REPLACE FUNCTION weft_outbox_last_id() RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
    RETURN (SELECT CASE WHEN is_called THEN last_value ELSE last_value - 1 END FROM weft_outbox_id_seq);
END $$;

-- Whether a text can be sent as UTF-8. In a database of another encoding, one that cannot would fail the whole statement.
CREATE OR REPLACE FUNCTION weft_outbox_is_unicode(content text) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN convert_to(content, 'UTF8') IS NOT NULL;
EXCEPTION WHEN untranslatable_character OR character_not_in_repertoire THEN
    RETURN false;
END $$;

-- Each function below is one transaction, and begins with this lock. So a relay that stalls between two calls holds no lock.
-- Their plans are not cached, because the tables go from empty to millions of rows and back.
CREATE OR REPLACE FUNCTION weft_outbox_lock() RETURNS weft_outbox_state LANGUAGE plpgsql AS $$
DECLARE
    outbox weft_outbox_state;
BEGIN
    -- Redis must not get ahead of what survives a crash or a failover.
    IF current_setting('synchronous_commit') IN ('off', 'local') THEN
        SET LOCAL synchronous_commit = on;
    END IF;
    SELECT * INTO STRICT outbox FROM weft_outbox_state FOR UPDATE;
    RETURN outbox;
END $$;

-- Moves the committed rows with the lowest ids to the log, unless more than `most` wait there already. Returns the last position.
-- The lock is a write. So once this has committed, a synchronous standby has all positions up to that one, whoever gave them out.
CREATE OR REPLACE FUNCTION weft_outbox_number(most bigint) RETURNS bigint LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    outbox weft_outbox_state := weft_outbox_lock();
    new_token uuid := gen_random_uuid();
    highest bigint := (SELECT max(id) FROM weft_outbox);
    last_id bigint := weft_outbox_last_id();
    ids bigint[];
    added bigint;
BEGIN
    IF outbox.numbered - outbox.applied > most THEN
        RETURN outbox.numbered;
    END IF;
    IF highest > last_id THEN
        -- Logical replication copies rows, but not their sequence. These rows are older than all that were inserted here.
        ids := ARRAY(SELECT id FROM weft_outbox WHERE id > last_id ORDER BY id LIMIT most);
        last_id := weft_outbox_last_id();
        ids := ARRAY(SELECT id FROM unnest(ids) AS id WHERE id > last_id);
    ELSE
        ids := ARRAY(SELECT id FROM weft_outbox ORDER BY id LIMIT most);
    END IF;
    WITH taken AS (DELETE FROM weft_outbox WHERE id = ANY (ids) RETURNING *)
    INSERT INTO weft_outbox_log (position, token, id, created, commands)
    SELECT outbox.numbered + row_number() OVER (ORDER BY id), new_token, id, created, commands::text FROM taken;
    GET DIAGNOSTICS added = ROW_COUNT;
    UPDATE weft_outbox_state SET numbered = numbered + added WHERE added > 0;
    RETURN outbox.numbered + added;
END $$;

-- Moves up to `most` new scripts to their table, and drops the copies among them.
CREATE OR REPLACE FUNCTION weft_outbox_keep_scripts(most bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM weft_outbox_lock();
    WITH taken AS (DELETE FROM weft_outbox_new_scripts WHERE id IN (SELECT id FROM weft_outbox_new_scripts LIMIT most) RETURNING *)
    INSERT INTO weft_outbox_scripts SELECT name, body FROM taken ON CONFLICT DO NOTHING;
END $$;

-- Notes a cursor that Redis has had. `failed` has the position, error and state of each row with failed commands, and is null if the
-- caller has not seen the replies.
CREATE OR REPLACE FUNCTION weft_outbox_note(seen_moves bigint, seen jsonb, failed jsonb) RETURNS void LANGUAGE plpgsql
SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    outbox weft_outbox_state := weft_outbox_lock();
    previous bigint := seen ->> 'previous';
    reached bigint := seen ->> 'position';
    entry jsonb;
BEGIN
    PERFORM FROM weft_outbox_log WHERE position = reached AND token = (seen ->> 'token')::uuid;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    IF outbox.moves = seen_moves AND outbox.applied = previous THEN
        UPDATE weft_outbox_state SET applied = reached, started = true;
        FOR entry IN SELECT jsonb_array_elements(seen -> 'skipped') LOOP
            UPDATE weft_outbox_log SET state = 'skipped', error = entry ->> 1
            WHERE position = (entry ->> 0)::bigint AND state IS DISTINCT FROM 'closed';
        END LOOP;
        IF failed IS NULL AND reached > previous THEN
            INSERT INTO weft_outbox_unanswered VALUES (previous + 1, reached) ON CONFLICT DO NOTHING;
        END IF;
    ELSIF failed IS NOT NULL THEN
        -- Another relay has read the cursor, and has noted it first.
        DELETE FROM weft_outbox_unanswered WHERE last = reached;
    END IF;
    FOR entry IN SELECT jsonb_array_elements(failed) LOOP
        UPDATE weft_outbox_log SET state = coalesce(entry ->> 2, 'failed'), error = entry ->> 1
        WHERE position = (entry ->> 0)::bigint AND state IS DISTINCT FROM 'closed';
    END LOOP;
END $$;

-- Asks the relays to skip a row that waits. Returns whether there is one with this id.
CREATE OR REPLACE FUNCTION weft_outbox_skip(row_id bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    outbox weft_outbox_state := weft_outbox_lock();
BEGIN
    WITH taken AS (DELETE FROM weft_outbox WHERE id = row_id RETURNING *)
    INSERT INTO weft_outbox_log (position, token, id, created, commands)
    SELECT outbox.numbered + 1, gen_random_uuid(), id, created, commands::text FROM taken;
    IF FOUND THEN
        UPDATE weft_outbox_state SET numbered = numbered + 1;
    END IF;
    UPDATE weft_outbox_log SET state = 'skipping'
    WHERE position > outbox.applied AND id = row_id AND (state IS NULL OR state IN ('skipping', 'failed'));
    RETURN FOUND;
END $$;

-- Gives skipped rows a new position: those with these ids, or all for null. Returns their ids.
CREATE OR REPLACE FUNCTION weft_outbox_retry(ids bigint[]) RETURNS SETOF bigint LANGUAGE plpgsql AS $$
DECLARE
    outbox weft_outbox_state := weft_outbox_lock();
    added bigint;
BEGIN
    RETURN QUERY
    WITH closed AS (UPDATE weft_outbox_log SET state = 'closed' WHERE state = 'skipped' AND (ids IS NULL OR id = ANY (ids)) RETURNING *)
    INSERT INTO weft_outbox_log (position, token, id, created, commands)
    SELECT outbox.numbered + row_number() OVER (ORDER BY position), gen_random_uuid(), id, now(), commands FROM closed
    RETURNING id;
    GET DIAGNOSTICS added = ROW_COUNT;
    UPDATE weft_outbox_state SET numbered = numbered + added;
END $$;

-- Removes up to `most` applied rows that are older than `keep`, except those with an open error. Returns whether more may be due.
CREATE OR REPLACE FUNCTION weft_outbox_trim(keep interval, most bigint) RETURNS boolean LANGUAGE plpgsql
SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    outbox weft_outbox_state;
    kept bigint;
BEGIN
    -- An idle relay writes nothing.
    SELECT * INTO STRICT outbox FROM weft_outbox_state;
    PERFORM FROM weft_outbox_log WHERE position = outbox.oldest + 1 AND position <= outbox.applied AND numbered < now() - keep;
    IF NOT FOUND AND NOT EXISTS (SELECT FROM weft_outbox_log WHERE state = 'closed' AND position < outbox.oldest) THEN
        RETURN false;
    END IF;
    outbox := weft_outbox_lock();
    SELECT coalesce(max(position), outbox.oldest) INTO kept FROM weft_outbox_log
    WHERE position > outbox.oldest AND position <= least(outbox.applied, outbox.oldest + most) AND numbered < now() - keep;
    DELETE FROM weft_outbox_log WHERE position >= outbox.oldest AND position < kept AND (state IS NULL OR state = 'skipping');
    DELETE FROM weft_outbox_log WHERE state = 'closed' AND position < kept;
    DELETE FROM weft_outbox_unanswered WHERE last <= kept;
    UPDATE weft_outbox_state SET oldest = kept;
    RETURN kept = outbox.oldest + most;
END $$;

DO $$
DECLARE
    only_deletes boolean := coalesce((SELECT deletes_only FROM weft_outbox_state), :deletes_only);
    name text;
BEGIN
    -- These run for applications, or with their owner's rights, so the caller's search_path must not count.
    FOREACH name IN ARRAY ARRAY['weft_outbox_script', 'weft_outbox_script_bytes', 'weft_outbox_start', 'weft_outbox_last_id'] LOOP
        EXECUTE format('ALTER FUNCTION %I SET search_path = %I, pg_temp', name, current_schema());
    END LOOP;
    -- A dump of the schema keeps this default and the trigger's argument.
    EXECUTE format('ALTER TABLE weft_outbox_state ALTER deletes_only SET DEFAULT %L', only_deletes);
    -- A change of the trigger makes all inserts wait.
    IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = 'weft_outbox'::regclass AND tgname = 'weft_outbox_check'
            AND encode(tgargs, 'escape') = only_deletes::text || $z$\000$z$) THEN
        IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = 'weft_outbox'::regclass AND tgname = 'weft_outbox_check') THEN
            DROP TRIGGER weft_outbox_check ON weft_outbox;
        END IF;
        EXECUTE format('CREATE TRIGGER weft_outbox_check BEFORE INSERT OR UPDATE OF commands ON weft_outbox
            FOR EACH ROW EXECUTE FUNCTION weft_outbox_check(%L)', only_deletes::text);
    END IF;
    PERFORM weft_outbox_start();
    UPDATE weft_outbox_state SET format = 2;
END $$;

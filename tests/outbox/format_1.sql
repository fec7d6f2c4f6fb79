-- The outbox of weft, format 1, for PostgreSQL 13 or later. An application inserts rows inside its own transactions:
--
--   INSERT INTO weft_outbox (commands) VALUES ('[["LPUSH", "queue", "job"], ["DEL", "item:7"]]');
--
-- All other tables, and the functions, belong to `weft outbox`.

CREATE TABLE weft_outbox (
    -- With a larger cache, a later row could get a lower id.
    id       bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    commands json NOT NULL,
    created  timestamptz NOT NULL DEFAULT clock_timestamp()
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000);

-- Committed rows move here, and get their position in the order of Redis. Ids would not do, because they commit out of order.
CREATE TABLE weft_outbox_log (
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
CREATE INDEX weft_outbox_log_state ON weft_outbox_log (state, position) WHERE state IS NOT NULL;

-- Ranges of positions that were applied, but whose replies no relay has recorded. A command in them may have failed.
CREATE TABLE weft_outbox_unanswered (first bigint NOT NULL, last bigint PRIMARY KEY);

CREATE TABLE weft_outbox_state (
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

INSERT INTO weft_outbox_state (format, deletes_only) VALUES (1, false);
INSERT INTO weft_outbox_log (position, token, id, created, commands) VALUES (0, gen_random_uuid(), 0, now(), '[]');

-- Each function below is one transaction, and begins with this lock. So a relay that stalls between two calls holds no lock.
-- Their plans are not cached, because the tables go from empty to millions of rows and back.
CREATE FUNCTION weft_outbox_lock() RETURNS weft_outbox_state LANGUAGE plpgsql AS $$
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

-- Moves the committed rows with the lowest ids to the log, unless more than `most` wait there already.
CREATE FUNCTION weft_outbox_number(most bigint) RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    outbox weft_outbox_state := weft_outbox_lock();
    new_token uuid := gen_random_uuid();
    added bigint;
BEGIN
    IF outbox.numbered - outbox.applied > most THEN
        RETURN;
    END IF;
    WITH taken AS (DELETE FROM weft_outbox WHERE id = ANY (ARRAY(SELECT id FROM weft_outbox ORDER BY id LIMIT most)) RETURNING *)
    INSERT INTO weft_outbox_log (position, token, id, created, commands)
    SELECT outbox.numbered + row_number() OVER (ORDER BY id), new_token, id, created, commands::text FROM taken;
    GET DIAGNOSTICS added = ROW_COUNT;
    UPDATE weft_outbox_state SET numbered = numbered + added WHERE added > 0;
END $$;

-- Notes a cursor that Redis has had. `failed` lists the rows with failed commands, and is null if the caller has not seen the replies.
CREATE FUNCTION weft_outbox_note(seen_moves bigint, seen jsonb, failed jsonb) RETURNS void LANGUAGE plpgsql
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
        UPDATE weft_outbox_log SET state = 'failed', error = entry ->> 1 WHERE position = (entry ->> 0)::bigint;
    END LOOP;
END $$;

-- Asks the relays to skip a row that waits. Returns whether there is one with this id.
CREATE FUNCTION weft_outbox_skip(row_id bigint) RETURNS boolean LANGUAGE plpgsql AS $$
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
CREATE FUNCTION weft_outbox_retry(ids bigint[]) RETURNS SETOF bigint LANGUAGE plpgsql AS $$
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
CREATE FUNCTION weft_outbox_trim(keep interval, most bigint) RETURNS boolean LANGUAGE plpgsql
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

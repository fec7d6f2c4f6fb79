//! The users that clients authenticate as, for all workers: their rules, the user of each client, and what was denied.
//!
//! A client holds its [`Account`]. When users change, every session is told to look at its own again before it takes another request. So the
//! change counts from the reply to ACL SETUSER on, and a client without rules pays nothing for it.
//!
//! The default user accepts the configured password, from `proxy.yaml` or CONFIG SET requirepass, and those that rules add. So clients can
//! move to a new password one by one. The configured password is not among the user's rules, because its file can change at any time.
//! No rule can remove it, because a restart would bring it back.
//!
//! So a password that is also among the rules outlasts a change of the setting. That is how clients keep the old one for a while, but it
//! must not go unnoticed: see [`Users::warn_of_other_passwords`].
//!
//! A revocation is written to the file of users before it takes effect, so that neither a restart nor a weft that starts later undoes it.
//!
//! If neither gives the default user a password, it takes that of the shards, unless anonymous clients are allowed: see
//! `server/anonymous.rs`. The name of weft's user at the shards then stands for the default user, so a URL for the shards fits weft too.
//!
//! ACL LIST, GETUSER and SAVE leave the configured password out. Without one, weft listens beyond loopback only if the file turns `default`
//! off or gives it a password, and no later rule can undo that. A reload disconnects only the clients of users that are gone, and
//! subscribers of channels that are no longer allowed.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Instant, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use bytes::Bytes;
use weft_metrics::Limit;
use weft_redis::acl::{self, DEFAULT, Entry, Log, Reason, User};
use weft_redis::resp::error_reply::acl as texts;
use weft_scripts::sandbox::Caller;
use weft_settings::config::{Config, Credentials, Login};
use weft_settings::encoding;

use crate::clients::filter::Criterion;
use crate::clients::registry::ClientRegistry;

/// The users of the process.
#[derive(Debug)]
pub(crate) struct Users {
    accounts: RwLock<BTreeMap<Bytes, Arc<Account>>>,
    /// The default user's password, if `proxy.yaml` sets it.
    password: Credentials,
    /// What weft logs in to the shards with.
    shards_login: Credentials,
    /// Whether a default user without a password of its own needs none.
    allows_anonymous: AtomicBool,
    /// Other machines reach weft, so the default user always needs a password.
    is_exposed: bool,
    /// The configured password at the last warning about other ones, and their number.
    warned: Mutex<Option<(Arc<str>, usize)>>,
    file: Option<PathBuf>,
    log: Mutex<Log>,
    registry: Arc<ClientRegistry>,
}

/// A user, and what follows from its rules.
#[derive(Debug)]
pub(crate) struct Account {
    pub(crate) user: Arc<User>,
    may_do_all: bool,
    for_scripts: OnceLock<Bytes>,
}

/// What has become of a valid ACL SETUSER.
pub(crate) enum Change {
    Made,
    /// Nothing has changed, because it would take something away.
    WouldRevoke,
}

/// The permission to take a password or a right away, which only a weft has that is alone.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Permit {
    /// Whether the settings have the configured password, so that the file of users needs no rule for it.
    pub(crate) has_written_password: bool,
}

impl Account {
    fn new(user: User) -> Arc<Self> {
        Arc::new(Self { may_do_all: user.may_do_all(), user: Arc::new(user), for_scripts: OnceLock::new() })
    }

    /// Whether no request has to be checked.
    pub(crate) fn may_do_all(&self) -> bool {
        self.may_do_all
    }

    /// The rights in the form in which a script checks them.
    pub(crate) fn for_scripts(&self) -> &Bytes {
        self.for_scripts.get_or_init(|| self.user.for_scripts().into())
    }
}

impl Deref for Account {
    type Target = User;

    fn deref(&self) -> &User {
        &self.user
    }
}

impl Users {
    /// The default user. [`load`](Self::load) brings those of the file that `config` names. `registry` has the clients to tell of changes.
    pub(crate) fn new(config: &Config, registry: Arc<ClientRegistry>) -> Self {
        let users = Self {
            accounts: RwLock::default(),
            password: config.listen.credentials.clone(),
            shards_login: config.upstream.credentials.clone(),
            allows_anonymous: AtomicBool::new(config.listen.allows_anonymous || !config.upstream.has_password()),
            is_exposed: !config.listen.is_local(),
            warned: Mutex::default(),
            file: config.listen.acl_file.clone(),
            log: Mutex::new(Log::new(config.limits.acl_log_entries_max)),
            registry,
        };
        users.replace(with_default(BTreeMap::new()));
        users
    }

    /// Whether new clients are the default user without authentication.
    pub(crate) fn admits_anyone(&self) -> bool {
        self.needs_no_password() && self.default_user().is_on() && !self.is_exposed
    }

    /// Says whether a default user without a password of its own needs none, or that of the shards. Clients that are connected stay.
    pub(crate) fn allow_anonymous(&self, is_allowed: bool) {
        if self.allows_anonymous.swap(is_allowed, Ordering::Relaxed) != is_allowed {
            self.registry.note_user_change();
        }
    }

    /// Whether neither the configuration nor a rule gives the default user a password.
    pub(crate) fn lacks_own_password(&self) -> bool {
        self.password.is_none() && self.default_user().is_open()
    }

    /// Whether the default user's password is that of the shards.
    pub(crate) fn needs_shards_password(&self) -> bool {
        !self.allows_anonymous.load(Ordering::Relaxed) && self.lacks_own_password()
    }

    /// Whether weft logs in to the shards with `password`.
    pub(crate) fn is_shards_password(&self, password: &[u8]) -> bool {
        self.shards_login.login().is_some_and(|login| login.password.matches(password))
    }

    /// The password that `proxy.yaml` or CONFIG SET has given to the default user. Empty if there is none.
    pub(crate) fn password(&self) -> String {
        self.password.login().map(|login| login.password.expose().to_string()).unwrap_or_default()
    }

    /// Makes `password` the only one of the default user, or lets clients be that user without one if it is empty. Those that are connected
    /// stay.
    pub(crate) fn require_password(&self, password: &str) {
        let credentials = if password.is_empty() { Credentials::default() } else { Credentials::password(password) };
        self.password.replace(&credentials);
        let mut accounts = self.accounts.write().unwrap_or_else(PoisonError::into_inner);
        let mut user = accounts.get(DEFAULT).map_or_else(User::default_user, |account| User::clone(account));
        // This rule also removes the passwords that the user has by ACL SETUSER. It cannot fail.
        let _ = user.apply(b"nopass");
        accounts.insert(user.name().clone(), Account::new(user));
        drop(accounts);
        self.registry.note_user_change();
    }

    /// Writes to the file what [`require_password`](Self::require_password) is about to do with `password`.
    ///
    /// # Errors
    /// The error to answer with.
    pub(crate) fn record_password(&self, password: &str) -> Result<(), String> {
        let accounts = self.accounts.write().unwrap_or_else(PoisonError::into_inner);
        let mut user = accounts.get(DEFAULT).map_or_else(User::default_user, |account| User::clone(account));
        // Such rules fail only after they have taken effect.
        let _ = user.apply(b"resetpass");
        let _ = user.apply(format!(">{password}").as_bytes());
        self.record(&[DEFAULT], Some(&user.line(false)))
    }

    /// Warns if rules let the default user log in with other passwords than the configured one. Warns again only after a change of that
    /// password, or of the number of others. Blocks while it reads the password's file, which it does only if rules have added a password.
    pub(crate) fn warn_of_other_passwords(&self) {
        let user = self.default_user();
        let added = user.hashes().count();
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(login) = self.password.login().filter(|_| added > 0 && user.is_on()) else {
            *warned = None;
            return;
        };
        let configured = login.password.expose();
        let others = added - usize::from(user.has_password(configured.as_bytes()));
        let now = Some((configured, others));
        if others > 0 && *warned != now {
            tracing::warn!(
                others,
                "the default user also accepts passwords from ACL rules, which a change of `password` or `password_file` does not revoke; \
                 remove a former one by `ACL SETUSER default <PASSWORD`, and from `acl_file`"
            );
        }
        *warned = now;
    }

    /// Whether AUTH with only a password makes no sense.
    pub(crate) fn needs_no_password(&self) -> bool {
        self.allows_anonymous.load(Ordering::Relaxed) && self.lacks_own_password()
    }

    /// Whether ACL LIST shows the flag `nopass` of `user`. A configured password overrides that flag, and so does the shards'.
    pub(crate) fn shows_nopass(&self, user: &User) -> bool {
        user.name() != DEFAULT || self.needs_no_password()
    }

    /// The user `name`.
    pub(crate) fn find(&self, name: &[u8]) -> Option<Arc<Account>> {
        self.read().get(name).cloned()
    }

    /// The default user, which always exists.
    pub(crate) fn default_user(&self) -> Arc<Account> {
        self.find(DEFAULT).unwrap_or_else(|| Account::new(User::default_user()))
    }

    /// All users, in the order of their names.
    pub(crate) fn all(&self) -> Vec<Arc<Account>> {
        self.read().values().cloned().collect()
    }

    /// The user `name`, if it may log in with `password`.
    pub(crate) fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<Arc<Account>> {
        let account = self.find(name).or_else(|| self.shards_user(name, password)).filter(|account| account.is_on())?;
        let is_default = account.name() == DEFAULT;
        let is_right = match self.password.login().filter(|_| is_default) {
            Some(login) => account.has_password(password) || login.password.matches(password),
            // A reload changes the users and `password` one after the other.
            None if self.exposes(&account) => false,
            None if is_default && account.is_open() => self.allows_anonymous.load(Ordering::Relaxed) || self.is_shards_password(password),
            None => account.is_open() || account.has_password(password),
        };
        is_right.then_some(account)
    }

    /// The default user, if it has no password of its own, and weft logs in to the shards with `name` and `password`.
    fn shards_user(&self, name: &[u8], password: &[u8]) -> Option<Arc<Account>> {
        let username = self.shards_login.login()?.username?;
        let is_right = username.as_bytes() == name && self.lacks_own_password() && self.is_shards_password(password);
        is_right.then(|| self.default_user())
    }

    /// Whether other machines could be the default user, by the rules of `user`, if there were no `password`.
    fn exposes(&self, user: &User) -> bool {
        self.is_exposed && user.name() == DEFAULT && user.is_on() && user.is_open()
    }

    /// Whether the user `account` has a password.
    pub(crate) fn has_password(&self, account: &Account) -> bool {
        !account.is_open() || account.name() == DEFAULT && !self.needs_no_password()
    }

    /// Changes the user `name` by `rules`, or creates it. Nothing changes if a rule is wrong, or takes something away without a `permit`.
    ///
    /// # Errors
    /// The error to answer with.
    pub(crate) fn set(&self, name: &[u8], rules: &[&[u8]], permit: Option<Permit>) -> Result<Change, String> {
        if acl::has_spaces(name) {
            return Err(texts::USER_NAME.to_owned());
        }
        if name == DEFAULT {
            self.protect_configured_password(rules)?;
        }
        let rules = acl::merged(rules.iter().copied()).map_err(texts::unmatched)?;
        let mut accounts = self.accounts.write().unwrap_or_else(PoisonError::into_inner);
        let former = accounts.get(name).cloned();
        let mut user = match &former {
            Some(account) => User::clone(account),
            None if accounts.len() >= acl::USERS_MAX => return Err(too_many_users()),
            None => User::new(Bytes::copy_from_slice(name)),
        };
        for rule in &rules {
            user.apply(rule).map_err(|problem| texts::rule(rule, problem))?;
        }
        if self.password.is_none() && self.exposes(&user) {
            return Err(texts::EXPOSED.to_owned());
        }
        let others = accounts.values().filter(|account| account.name() != name).map(|account| account.size());
        if others.sum::<usize>() + user.size() > ALL_BYTES_MAX {
            return Err(too_many_users());
        }
        // Another weft may have granted what such a rule takes away, even if this one has not, or lacks the user.
        let restricts = rules.iter().any(|rule| acl::is_restrictive(rule));
        if restricts || former.is_some_and(|account| !self.covers(&user, &account)) {
            let Some(permit) = permit else { return Ok(Change::WouldRevoke) };
            self.record(&[name], Some(&self.saved_line(&user, permit.has_written_password)))?;
        }
        accounts.insert(user.name().clone(), Account::new(user));
        drop(accounts);
        self.registry.note_user_change();
        Ok(Change::Made)
    }

    /// Refuses `rules` for the default user that would remove or replace the password that it has from the configuration.
    fn protect_configured_password(&self, rules: &[&[u8]]) -> Result<(), String> {
        let is_removed = |login: Login| User::removes_password(rules.iter().copied(), login.password.expose().as_bytes());
        if self.password.login().is_some_and(is_removed) {
            return Err(texts::PASSWORD_IN_FILE.to_owned());
        }
        if self.needs_shards_password() && User::concerns_passwords(rules.iter().copied()) {
            return Err(texts::PASSWORD_OF_SHARDS.to_owned());
        }
        Ok(())
    }

    /// Whether `user` keeps all logins and rights of `former`. A configured password overrides `nopass`, so then that flag is no loss.
    fn covers(&self, user: &User, former: &User) -> bool {
        let mut former = former.clone();
        if former.name() == DEFAULT && former.is_open() && !self.password.is_none() {
            // This rule cannot fail.
            let _ = former.apply(b"resetpass");
        }
        user.covers(&former)
    }

    /// Deletes the users with these `names`, and disconnects their clients except `own`. Returns how many there were, and whether `own` is
    /// a client of one.
    ///
    /// # Errors
    /// The error to answer with. Then nothing has changed.
    pub(crate) fn delete(&self, names: &[&[u8]], own: u64) -> Result<(usize, bool), String> {
        let mut accounts = self.accounts.write().unwrap_or_else(PoisonError::into_inner);
        self.record(names, None)?;
        let deleted = Vec::from_iter(names.iter().filter_map(|name| accounts.remove(*name)));
        drop(accounts);
        let mut is_own = false;
        for account in &deleted {
            is_own |= self.registry.kill(&[Criterion::User(account.name().clone())], own, Instant::now()).1;
        }
        // A client may have authenticated meanwhile.
        self.registry.note_user_change();
        Ok((deleted.len(), is_own))
    }

    /// Replaces the file's lines for the users with these `names` by `line`, or removes them. The caller has locked the accounts, so the
    /// file gets changes in their order. Like ACL SAVE at a server, this blocks while it writes.
    fn record(&self, names: &[&[u8]], line: Option<&[u8]>) -> Result<(), String> {
        let Some(file) = &self.file else { return Ok(()) };
        let rewrite = || {
            let bytes = fs::read(file)?;
            let before = encoding::normalize(&bytes).map_err(|(problem, _)| io::Error::other(problem))?;
            let after = acl::with_line(&before, names, line);
            if after == *before {
                return Ok(());
            }
            if fs::metadata(file)?.permissions().readonly() {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            write_atomically(file, &after)
        };
        rewrite().map_err(|error: io::Error| texts::not_recorded(&error.to_string()))
    }

    /// Whether there is a file of users.
    pub(crate) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Reads the file again, if there is one, and returns whether a user has changed. `has_password` says whether `proxy.yaml` has a
    /// password. Blocks while it reads.
    ///
    /// # Errors
    /// All that is wrong with the file. Then nothing has changed.
    pub(crate) fn load(&self, has_password: bool) -> Result<bool, String> {
        if !self.has_file() {
            return Ok(false);
        }
        self.read_file(has_password).map(|users| self.replace(users))
    }

    /// The users that [`load`](Self::load) would bring, including the default user.
    ///
    /// # Errors
    /// All that is wrong with the file.
    pub(crate) fn read_file(&self, has_password: bool) -> Result<BTreeMap<Bytes, User>, String> {
        let Some(file) = &self.file else { return Ok(with_default(BTreeMap::new())) };
        let name = file.display().to_string();
        let bytes = fs::read(file).map_err(|error| format!("Error loading ACLs, opening file '{name}': {error}"))?;
        let text = encoding::normalize(&bytes).map_err(|(problem, remedy)| format!("{name}: {problem}; {remedy}."))?;
        let users = acl::parse(&text, &name)?;
        if has_password && users.get(DEFAULT).is_some_and(User::is_open) {
            return Err(format!("{name}: the default user has nopass here, and `password` in weft's configuration file."));
        }
        if !has_password && self.exposes(users.get(DEFAULT).unwrap_or(&User::default_user())) {
            return Err(format!("{name}: weft is open to other machines, so the default user must be off or have a password."));
        }
        Ok(with_default(users))
    }

    /// Warnings about invisible characters in the file, which has been loaded without an error. Blocks while it reads.
    pub(crate) fn invisible_characters(&self) -> Vec<String> {
        let Some(file) = &self.file else { return Vec::new() };
        let bytes = fs::read(file).unwrap_or_default();
        acl::warnings(&encoding::normalize(&bytes).unwrap_or_default(), &file.display().to_string())
    }

    /// Logs the warnings of [`invisible_characters`](Self::invisible_characters).
    pub(crate) fn warn_of_invisible_characters(&self) {
        for warning in self.invisible_characters() {
            tracing::warn!("{warning}");
        }
    }

    /// Writes all users to the file. Whatever happens, the file is as before or complete. Blocks while it writes.
    /// The configured password is left out if the settings have it, which `has_written_password` says.
    ///
    /// # Errors
    /// The file is as before.
    pub(crate) fn save(&self, has_written_password: bool) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        // A revocation must not be recorded in between.
        let accounts = self.read();
        write_atomically(file, &acl::write(accounts.values().map(|account| self.saved_line(account, has_written_password))))
    }

    fn saved_line(&self, user: &User, has_written_password: bool) -> Vec<u8> {
        let Some(login) = self.password.login().filter(|_| user.name() == DEFAULT) else { return user.line(true) };
        let mut user = user.clone();
        if !has_written_password {
            // It is from CONFIG SET. Such a rule fails only after it has taken effect.
            let _ = user.apply(format!(">{}", login.password.expose()).as_bytes());
        }
        user.line(false)
    }

    /// Changes how many denials the log keeps.
    pub(crate) fn set_log_max(&self, entries: usize) {
        self.log().set_max(entries);
    }

    /// The log of denials.
    pub(crate) fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an entry to ACL LOG.
    pub(crate) fn log_denial(&self, reason: Reason, context: acl::Context, object: Bytes, user: Bytes, client: Bytes) {
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.log().add(Entry { count: 1, reason, context, object, user, time, client });
    }

    /// Notes what a script of `caller` was denied: the reason and the name, as the sandbox notes them.
    pub(crate) fn log_script_denial(&self, caller: &Caller, reason: &[u8], object: &Bytes) {
        let reason = match reason {
            b"database" => Reason::Database,
            b"key" => Reason::Key,
            b"channel" => Reason::Channel,
            _ => Reason::Command,
        };
        self.log_denial(reason, acl::Context::Lua, object.clone(), caller.user.name().clone(), caller.client.clone());
    }

    /// Has `users` from now on, which include the default user. Returns whether that changes anything. The sessions of users that are gone end.
    pub(crate) fn replace(&self, users: BTreeMap<Bytes, User>) -> bool {
        let mut accounts = self.accounts.write().unwrap_or_else(PoisonError::into_inner);
        if accounts.values().map(|account| &*account.user).eq(users.values()) {
            return false;
        }
        *accounts = users.into_iter().map(|(name, user)| (name, Account::new(user))).collect();
        drop(accounts);
        self.registry.note_user_change();
        true
    }

    /// The accounts, for a short look.
    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<Bytes, Arc<Account>>> {
        self.accounts.read().unwrap_or_else(PoisonError::into_inner)
    }
}

fn with_default(mut users: BTreeMap<Bytes, User>) -> BTreeMap<Bytes, User> {
    users.entry(Bytes::from_static(DEFAULT)).or_insert_with(User::default_user);
    users
}

/// Replaces the `file` of users by `text`. Whatever happens, it is as before or complete.
fn write_atomically(file: &Path, text: &[u8]) -> io::Result<()> {
    // The new file is only for weft's own eyes, unless the old one was for others too.
    let mut new = tempfile::NamedTempFile::new_in(file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(".".as_ref()))?;
    io::Write::write_all(&mut new, text)?;
    if let Ok(old) = fs::metadata(file) {
        new.as_file().set_permissions(old.permissions())?;
    }
    new.as_file().sync_all()?;
    new.persist(file)?;
    Ok(())
}

/// Logs that a user does not fit, and returns the error.
fn too_many_users() -> String {
    Limit::Users.log();
    texts::USERS_MAX.to_owned()
}

/// How many bytes the rules of all users may take.
const ALL_BYTES_MAX: usize = 64 * 1024 * 1024;

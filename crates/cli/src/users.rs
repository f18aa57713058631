//! `raftcache user`: manages users with `ACL` commands over the generic `Call`.

use std::process::ExitCode;

use anyhow::{Context as _, bail};
use raftcache_base::auth::{DEFAULT_USER, User};
use raftcache_client::{CallReply, Client, Outcome};
use raftcache_core::acl::{CopyRight, Rights};
use serde::Serialize;
use serde_json::json;

use crate::connection::target::{Target, TargetArgs};
use crate::data::keys::connect;
use crate::exit::Error;
use crate::new_password::NewPasswordArgs;
use crate::{block_on, render};

/// What client libraries send by themselves. `-@dangerous` takes `CLIENT KILL` out of `@connection`, and the flushes
/// out of an earlier `@write`.
const CONNECTION_RULES: &str = "+@connection +cluster -@dangerous +info +time +acl|whoami";
/// Each command in a transaction or a script is checked too. The stored scripts belong to all users.
const DATA_RULES: &str = "+keys +@transaction +@scripting -script +script|load +script|exists";

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create a user. Exit code 1 if it exists.
    ///
    /// A preset other than `monitor` covers all keys, unless `--keys` or `--rules` has a key pattern. `read-only` and
    /// `read-write` also allow `SCRIPT LOAD` and what client libraries send, such as `CLUSTER SLOTS` and `INFO`. The
    /// right to `INFO` includes status and metrics. `monitor` also allows `CLUSTER`, `DBSIZE`, `CLIENT LIST` and
    /// `CONFIG GET`.
    ///
    /// Of two simultaneous commands for one name, both can succeed, and the later one wins.
    Add {
        #[command(flatten)]
        rights: RightsArgs,
        #[command(flatten)]
        password: NewPasswordArgs,
        #[command(flatten)]
        user: UserArgs,
    },
    /// List the users and their rights.
    List(TargetArgs),
    /// Remove a user. Exit code 1 if it does not exist.
    Remove(UserArgs),
    /// Replace a user's passwords. Exit code 1 if it does not exist.
    Passwd {
        #[command(flatten)]
        password: NewPasswordArgs,
        #[command(flatten)]
        user: UserArgs,
    },
}

#[derive(Debug, clap::Args)]
pub struct UserArgs {
    /// Name of the user
    name: String,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub struct RightsArgs {
    /// The user's commands
    #[arg(long, value_enum, required_unless_present = "rules")]
    preset: Option<Preset>,
    /// Allow only keys that match, for example 'app:*'; can be repeated
    #[arg(long, value_name = "PATTERN")]
    keys: Vec<String>,
    /// Redis ACL rules to apply after the preset, for example '-del %R~shared:*'; can be repeated
    #[arg(long, value_name = "RULES", allow_hyphen_values = true)]
    rules: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum Preset {
    /// Reads, also in transactions and scripts
    ReadOnly,
    /// Reads and writes, but no flush
    ReadWrite,
    /// Status, metrics and INFO, but no key
    Monitor,
    /// Everything, including users and orders to the cluster
    Admin,
    /// Only `backup create`, which reads all keys and password hashes
    Backup,
    /// Only the link of a follower cluster, which reads all keys
    Follower,
}

impl Preset {
    fn rules(self) -> String {
        match self {
            Preset::ReadOnly => format!("+@read {CONNECTION_RULES} {DATA_RULES}"),
            Preset::ReadWrite => format!("+@read +@write {CONNECTION_RULES} {DATA_RULES}"),
            Preset::Monitor => format!("{CONNECTION_RULES} +dbsize +client|list +config|get"),
            Preset::Admin => "&* +@all".to_owned(),
            Preset::Backup => format!("%R~* +{}", CopyRight::Backup.name()),
            Preset::Follower => format!("%R~* +{}", CopyRight::Follow.name()),
        }
    }
}

impl RightsArgs {
    /// The rules, separated by spaces.
    fn checked(&self) -> Result<String, Error> {
        if self
            .keys
            .iter()
            .any(|pattern| pattern.is_empty() || pattern.contains(char::is_whitespace))
        {
            return Err(Error::Usage(
                "--keys: a pattern is one word; repeat the flag for more".to_owned(),
            ));
        }
        if matches!(self.preset, Some(Preset::Backup | Preset::Follower)) && !self.keys.is_empty() {
            return Err(Error::Usage("--keys: a backup or a follower copies all keys".to_owned()));
        }
        let keys: String = self.keys.iter().map(|pattern| format!("~{pattern} ")).collect();
        let preset = self.preset.map(Preset::rules).unwrap_or_default();
        let rules = format!("{keys}{preset} {}", self.rules.join(" "));
        let rights = Rights::parse(rules.as_bytes()).map_err(|error| {
            Error::Usage(format!(
                "--keys or --rules: {error} (rules name commands, keys and channels)"
            ))
        })?;
        let has_patterns = rights.selectors().any(|selector| !selector.key_rules().is_empty());
        let has_all_keys =
            !has_patterns && self.preset.is_some_and(|preset| preset != Preset::Monitor);
        Ok(if has_all_keys { format!("~* {rules}") } else { rules })
    }
}

/// A line of `ACL LIST`, without the hashes.
#[derive(Debug, Serialize)]
struct ListedUser {
    name: String,
    enabled: bool,
    /// Every password fits.
    nopass: bool,
    passwords: usize,
    rules: String,
}

impl ListedUser {
    fn parse(line: &CallReply) -> Option<ListedUser> {
        let CallReply::Value(line) = line else { return None };
        let (name, words) = str::from_utf8(line).ok()?.strip_prefix("user ")?.split_once(' ')?;
        let is_login =
            |word: &&str| word.starts_with('#') || ["on", "off", "nopass"].contains(word);
        let (login, rules): (Vec<&str>, Vec<&str>) = words.split(' ').partition(is_login);
        Some(ListedUser {
            name: name.to_owned(),
            enabled: login.contains(&"on"),
            nopass: login.contains(&"nopass"),
            passwords: login.iter().filter(|word| word.starts_with('#')).count(),
            rules: rules.join(" "),
        })
    }

    fn row(&self) -> Vec<String> {
        let login = match self {
            ListedUser { enabled: false, .. } => "disabled",
            ListedUser { nopass: true, .. } => "open",
            ListedUser { passwords: 0, .. } => "certificate",
            _ => "password",
        };
        vec![self.name.clone(), login.to_owned(), self.rules.clone()]
    }
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    block_on(async {
        let session = match command {
            Command::List(target) => {
                let session = UserSession::open(target).await?;
                let rows = session.users.iter().map(ListedUser::row).collect();
                let table = render::aligned(&["USER", "LOGIN", "RULES"], rows);
                session.target.show(&session.users, |_| table)?;
                session
            }
            Command::Add { rights, password, user } => add(user, &rights, &password).await?,
            Command::Remove(UserArgs { name, target }) => {
                let mut session = UserSession::open(target).await?;
                session.existing(&name)?;
                acl(&session.client, &["DELUSER", &name]).await?;
                session.report("removed user", &name, None)?;
                session
            }
            Command::Passwd { password, user: UserArgs { name, target } } => {
                let mut session = UserSession::open(target).await?;
                session.existing(&name)?.nopass = false;
                session.set(&name, "resetpass", &password, "changed the password of user").await?;
                session
            }
        };
        if session.users.iter().any(|user| user.name == DEFAULT_USER && user.enabled && user.nopass)
        {
            eprintln!(
                "warning: the user default has no password, so anyone who reaches a port has its rights; \
                 run: raftcache user passwd default"
            );
        }
        Ok(ExitCode::SUCCESS)
    })
}

async fn add(
    UserArgs { name, target }: UserArgs,
    rights: &RightsArgs,
    password: &NewPasswordArgs,
) -> anyhow::Result<UserSession> {
    User::new(name.as_bytes()).map_err(|error| Error::Usage(error.to_string()))?;
    if name.contains(':') {
        bail!(Error::Usage("a name with a colon cannot authenticate over gRPC or HTTP".to_owned()));
    }
    // With `reset`, two simultaneous commands cannot merge their rights.
    let rules = format!("reset on {}", rights.checked()?);
    let session = UserSession::open(target).await?;
    if session.users.iter().any(|user| user.name == name) {
        bail!(
            "user {name} exists; change it with `raftcache user passwd` or `raftcache call ACL SETUSER`"
        );
    }
    session.set(&name, &rules, password, "added user").await?;
    Ok(session)
}

async fn acl(client: &Client, args: &[&str]) -> anyhow::Result<CallReply> {
    match client.call(["ACL"].iter().chain(args)).await? {
        CallReply::Error(text) => {
            Err(Error::Usage(text.trim_start_matches("ERR ").to_owned()).into())
        }
        reply => Ok(reply),
    }
}

struct UserSession {
    target: Target,
    client: Client,
    /// Read before the change, which may end the caller's own access.
    users: Vec<ListedUser>,
}

impl UserSession {
    async fn open(target: TargetArgs) -> anyhow::Result<UserSession> {
        let target = Target::try_from(target)?;
        let client = connect(&target).await?;
        let users = match acl(&client, &["LIST"]).await? {
            CallReply::Array(lines) => lines.iter().map(ListedUser::parse).collect(),
            _ => None,
        };
        Ok(UserSession {
            target,
            client,
            users: users.context("cannot parse the node's list of users")?,
        })
    }

    fn existing(&mut self, name: &str) -> anyhow::Result<&mut ListedUser> {
        let user = self.users.iter_mut().find(|user| user.name == name);
        user.with_context(|| format!("user {name} does not exist"))
    }

    /// Applies the rules, and adds the new password.
    async fn set(
        &self,
        name: &str,
        rules: &str,
        source: &NewPasswordArgs,
        done: &str,
    ) -> anyhow::Result<()> {
        let password = source.read()?;
        let password_rule = password.as_ref().map(|password| format!(">{password}"));
        let mut args = vec!["SETUSER", name];
        args.extend(rules.split_ascii_whitespace().chain(password_rule.as_deref()));
        let generated = password.as_deref().filter(|_| source.generate);
        let Err(error) = acl(&self.client, &args).await else {
            return self.report(done, name, generated);
        };
        // A password that nobody has seen could lock the last admin out.
        let outcome = error.downcast_ref::<raftcache_client::Error>().map(|error| error.outcome);
        if generated.is_some() && outcome == Some(Outcome::Unknown) {
            self.report(&format!("may have {done}"), name, generated)?;
        }
        Err(error)
    }

    /// A generated password is the only text on standard output, so that it can be redirected to a file.
    fn report(&self, done: &str, name: &str, generated: Option<&str>) -> anyhow::Result<()> {
        let text = |_: &_| match generated {
            Some(password) => {
                eprintln!("{done} {name}; the password is shown only once");
                format!("{password}\n")
            }
            None => format!("{done} {name}\n"),
        };
        self.target.show(&json!({ "user": name, "password": generated }), text)
    }
}

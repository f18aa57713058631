//! The `ACL` subcommands, for the Redis protocol and for `Call`.

use bytes::Bytes;
use raftcache_base::auth::{Authenticator, DEFAULT_USER, User, UserChange};
use raftcache_base::metrics::denials::{DenialEntry, Requester};
use raftcache_base::metrics::event_log::OrderOutcome;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::acl::{CATEGORIES, Selector, category};
use raftcache_core::redis::command_table;
use raftcache_core::redis::parse::{is, parse_i64, printable};
use raftcache_core::redis::row::Row;
use raftcache_core::types::{Error, Reason, RespValue};
use raftcache_service::Execute;

use crate::access::audit;
use crate::admin::order_event::OrderSummary;
use crate::admin::order_wording::named;
use crate::resp::unlisted_client;

/// Runs a subcommand that its caller may run. A mistake in it is a reply.
///
/// # Errors
/// The controller did not confirm a change.
pub async fn run(
    service: &dyn Execute,
    row: &Row,
    args: &[Bytes],
    (caller, from): (Option<&User>, Requester),
    deadline: Instant,
) -> Result<RespValue, Error> {
    if matches!(row.name, "acl|list" | "acl|getuser" | "acl|users") && !service.has_current_users()
    {
        return Err(Reason::NotReady.into());
    }
    let (change, order, text) = match (row.name, &args[2..]) {
        ("acl|setuser", [name, rules @ ..]) => (
            UserChange::Set { name: name.clone(), rules: rules.to_vec() },
            format!("ACL SETUSER {}", printable(name)),
            format!("create or change user {}", printable(name)),
        ),
        ("acl|deluser", names) if names.iter().any(|name| name == DEFAULT_USER) => {
            return Ok(RespValue::error("ERR The 'default' user cannot be removed"));
        }
        ("acl|deluser", names) => {
            let names = Vec::from_iter(
                names.iter().flat_map(|name| str::from_utf8(name)).map(str::to_owned),
            );
            let order = format!("ACL DELUSER {}", names.join(" "));
            let text = format!("remove {}", named("user", &names));
            (UserChange::Remove { names }, order, text)
        }
        ("acl|log", [word]) if is(word, "reset") => {
            audit(service.auth().events(), caller, from, "ACL LOG RESET")
                .done("clear the node's ACL log");
            service.auth().denials().clear();
            return Ok(RespValue::OK);
        }
        ("acl|whoami", _) => return Ok(RespValue::text(caller.map_or(DEFAULT_USER, User::name))),
        (_, rest) => return Ok(read(service.auth(), row, rest).unwrap_or_else(|error| error)),
    };
    let removes = matches!(change, UserChange::Remove { .. });
    // A name that is not allowed may be a whole line in quotes, with its password.
    if let (false, Err(problem)) = (removes, User::new(&args[2])) {
        return Ok(RespValue::error(format!("ERR {problem}")));
    }
    // Before the change: a caller that leaves meanwhile must not escape the log.
    let mut event =
        audit(service.auth().events(), caller, from, &order).begin(OrderSummary::new(text));
    match service.change_users(change, deadline).await {
        Ok(0) if removes => {
            event.set_outcome((OrderOutcome::Rejected, "no such user exists".to_owned()));
            Ok(RespValue::Integer(0))
        }
        Ok(count) if removes => event.end(Ok(RespValue::Integer(count as i64))),
        Err(Error { reason: Reason::InvalidArgument { problem, .. }, .. }) => {
            // The problem may quote a mistyped password.
            event.set_outcome((OrderOutcome::Rejected, "the change is invalid".to_owned()));
            Ok(RespValue::error(format!("ERR {problem}")))
        }
        result => event.end(result.map(|_| RespValue::OK)),
    }
}

fn texts<T: Into<String>>(items: impl IntoIterator<Item = T>) -> Vec<RespValue> {
    items.into_iter().map(RespValue::text).collect()
}

fn map(fields: impl IntoIterator<Item = (&'static str, RespValue)>) -> RespValue {
    RespValue::Map(fields.into_iter().map(|(name, value)| (RespValue::text(name), value)).collect())
}

/// The subcommands that change nothing.
fn read(auth: &Authenticator, row: &Row, args: &[Bytes]) -> Result<RespValue, RespValue> {
    let number = |default: i64| args.first().map_or(Ok(default), |arg| parse_i64(arg));
    Ok(match (row.name, args) {
        ("acl|users", _) => RespValue::Array(texts(auth.users().iter().map(|user| user.name()))),
        ("acl|list", _) => RespValue::Array(texts(auth.users().iter().map(|user| user.acl_line()))),
        ("acl|getuser", [name]) => auth.user(name).map_or(RespValue::Null, |user| describe(&user)),
        ("acl|cat", []) => RespValue::Array(texts(CATEGORIES.map(|name| &name[1..]))),
        ("acl|cat", [name]) => {
            let unknown =
                || RespValue::error(format!("ERR Unknown category '{}'", printable(name)));
            let category = category(name).ok_or_else(unknown)?;
            let rows =
                command_table::commands().iter().copied().chain(command_table::subcommands());
            RespValue::Array(texts(rows.filter(|row| row.is_in(category)).map(|row| row.name)))
        }
        ("acl|genpass", [] | [_]) => generate_password(number(256)?),
        ("acl|log", [] | [_]) => {
            let entries = auth.denials().latest(usize::try_from(number(10)?).unwrap_or(0));
            RespValue::Array(entries.into_iter().map(log_entry).collect())
        }
        ("acl|dryrun", [name, command @ ..]) => dry_run(auth, name, command)?,
        ("acl|save", _) => RespValue::OK,
        ("acl|load", _) => RespValue::error(
            "ERR a node reads auth.acl_file when it starts: restart one node, or use ACL SETUSER",
        ),
        _ => RespValue::error(format!(
            "ERR unknown subcommand or wrong number of arguments for '{}'. Try ACL HELP.",
            row.name.trim_start_matches("acl|").to_ascii_uppercase()
        )),
    })
}

/// `ACL GETUSER`.
fn describe(user: &User) -> RespValue {
    let fields = |of: &Selector| {
        let rules = [
            ("commands", of.command_rules()),
            ("keys", of.key_rules()),
            ("channels", of.channel_rules()),
        ];
        rules.map(|(name, rules)| (name, RespValue::text(rules)))
    };
    let mut selectors = user.rights().selectors().map(fields);
    let mut all = vec![
        ("flags", RespValue::Set(texts(user.flags()))),
        ("passwords", RespValue::Array(texts(user.passwords().iter().map(ToString::to_string)))),
    ];
    all.extend(selectors.next().into_iter().flatten());
    all.push(("selectors", RespValue::Array(selectors.map(map).collect())));
    map(all)
}

fn generate_password(bits: i64) -> RespValue {
    let Ok(bits @ 1..=4096) = usize::try_from(bits) else {
        return RespValue::error(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
        );
    };
    RespValue::text(&hex::encode(rand::random::<[u8; 512]>())[..bits.div_ceil(4)])
}

fn log_entry(entry: DenialEntry) -> RespValue {
    let DenialEntry { id, count, reason, object, user, from, client, at, created_ms, updated_ms } =
        entry;
    let client = client.unwrap_or_else(|| unlisted_client(from.address, &user));
    map([
        ("count", RespValue::Integer(count as i64)),
        ("reason", RespValue::text(reason)),
        ("context", RespValue::text(from.context)),
        ("object", RespValue::text(object)),
        ("username", RespValue::text(user)),
        ("age-seconds", RespValue::Double((now() - at).as_millis() as f64 / 1_000.0)),
        ("client-info", RespValue::text(client.trim_end())),
        ("entry-id", RespValue::Integer(id.cast_signed())),
        ("timestamp-created", RespValue::Integer(created_ms.cast_signed())),
        ("timestamp-last-updated", RespValue::Integer(updated_ms.cast_signed())),
    ])
}

fn dry_run(auth: &Authenticator, name: &[u8], command: &[Bytes]) -> Result<RespValue, RespValue> {
    let not_found = |what: &str, name: &[u8]| {
        RespValue::error(format!("ERR {what} '{}' not found", printable(name)))
    };
    let user = auth.user(name).ok_or_else(|| not_found("User", name))?;
    let row =
        command_table::resolve(command).ok_or_else(|| not_found("Command", &command[0]))??;
    Ok(match user.rights().check(row, command) {
        Ok(()) => RespValue::OK,
        Err(denial) => {
            RespValue::text(format!("User {} has no permissions to {denial}", user.name()))
        }
    })
}

//! The filters of `CLIENT LIST` and `CLIENT KILL` (<https://valkey.io/commands/client-kill/>).

use bytes::Bytes;
use raftcache_base::auth::Authenticator;
use raftcache_core::redis::parse::{is, parse_i64, printable, syntax_error};
use raftcache_core::types::database::DATABASES;
use raftcache_core::types::{Database, RespValue};

use super::{Client, ClientState, ClientType};

/// The flags of Valkey 9.1. No client here has those of replication.
const FLAGS: &str = "ABEIMNOPRSTUbcdeirtux";

type ClientTest = Box<dyn Fn(&Client, &ClientState) -> bool>;

/// Selects the clients that pass all its tests.
#[derive(Default)]
pub(in crate::resp) struct ClientFilter {
    /// Each option, its test, and the result that it must have. Of a repeated option, only the last counts.
    tests: Vec<(String, ClientTest, bool)>,
    /// The client that asks is left out.
    pub(in crate::resp) skips_own: bool,
    /// The values of `ID`, sorted.
    pub(in crate::resp) ids: Option<Vec<u64>>,
}

impl ClientFilter {
    /// Parses the options of `CLIENT KILL`, or else of `CLIENT LIST`. With `auth`, a named user must exist.
    pub(in crate::resp) fn parse(
        auth: Option<&Authenticator>,
        mut args: &[Bytes],
        kills: bool,
    ) -> Result<Self, RespValue> {
        let mut filter = ClientFilter { skips_own: kills, ..Self::default() };
        while let [option, value, rest @ ..] = args {
            let option = printable(option).to_ascii_lowercase();
            let negated = option.strip_prefix("not-");
            let mut values = 1;
            let test = match negated.unwrap_or(&option) {
                "skipme" | "maxage" | "idle" if negated.is_some() => return Err(syntax_error()),
                "skipme" if is(value, "yes") || is(value, "no") => {
                    filter.skips_own = is(value, "yes");
                    None
                }
                "id" => {
                    values += rest.iter().take_while(|arg| parse_i64(arg).is_ok()).count();
                    let ids = parse_ids(&args[1..=values], kills)?;
                    if negated.is_none() {
                        filter.ids = Some(ids.clone());
                    }
                    Some(has_id(ids))
                }
                name => Some(test_of(auth, name, value.clone())?),
            };
            let expected = negated.is_none();
            filter.tests.retain(|(earlier, ..)| *earlier != option);
            filter.tests.extend(test.map(|test| (option, test, expected)));
            args = &args[1 + values..];
        }
        if args.is_empty() { Ok(filter) } else { Err(syntax_error()) }
    }

    pub(in crate::resp) fn matches(&self, client: &Client) -> bool {
        client.inspect(|state| {
            self.tests.iter().all(|(_, test, expected)| test(client, state) == *expected)
        })
    }
}

fn parse_ids(args: &[Bytes], kills: bool) -> Result<Vec<u64>, RespValue> {
    let error =
        if kills { "ERR client-id should be greater than 0" } else { "ERR Invalid client ID" };
    let ids = args.iter().map(|arg| parse_i64(arg).ok().filter(|id| *id > 0 || !kills));
    let ids: Option<Vec<u64>> = ids.map(|id| id.map(i64::cast_unsigned)).collect();
    let mut ids = ids.ok_or_else(|| RespValue::error(error))?;
    ids.sort_unstable();
    Ok(ids)
}

fn has_id(sorted: Vec<u64>) -> ClientTest {
    Box::new(move |client, _| sorted.binary_search(&client.id).is_ok())
}

fn test_of(
    auth: Option<&Authenticator>,
    option: &str,
    value: Bytes,
) -> Result<ClientTest, RespValue> {
    Ok(match option {
        "type" => {
            let kind = client_type(&value)?;
            Box::new(move |_, state| state.kind() == kind)
        }
        "addr" => Box::new(move |client, _| value == client.listed_addresses()[0]),
        "laddr" => Box::new(move |client, _| value == client.listed_addresses()[1]),
        "ip" => Box::new(move |client, _| value == client.address().ip().to_string()),
        "user" if auth.is_some_and(|auth| auth.user(&value).is_none()) => {
            return Err(RespValue::error(format!("ERR No such user '{}'", printable(&value))));
        }
        "user" => Box::new(move |_, state| value == state.user_name()),
        "name" | "lib-name" | "lib-ver" if value.is_empty() => Box::new(|_, _| false),
        "name" => Box::new(move |_, state| value == state.name),
        "lib-name" => Box::new(move |_, state| value == state.library),
        "lib-ver" => Box::new(move |_, state| value == state.library_version),
        "db" => {
            let database = Database::new(integer("DB", &value)?).ok_or_else(|| {
                RespValue::error(format!("ERR DB number should be between 0 and {}", DATABASES - 1))
            })?;
            Box::new(move |_, state| state.database == database)
        }
        "maxage" => {
            let seconds = positive(option, &value)?;
            Box::new(move |client, _| client.age_ms() / 1_000 >= seconds)
        }
        "idle" => {
            let seconds = positive(option, &value)?;
            Box::new(move |client, _| client.idle_ms() / 1_000 >= seconds)
        }
        "flags" => {
            let wanted = letters(option, &value, FLAGS)?;
            Box::new(move |client, state| {
                wanted.iter().all(|flag| client.flags(state).contains(*flag))
            })
        }
        "capa" => {
            let wanted = letters(option, &value, "r")?;
            Box::new(move |_, state| wanted.is_empty() || state.understands_redirect)
        }
        _ => return Err(syntax_error()),
    })
}

fn client_type(kind: &[u8]) -> Result<ClientType, RespValue> {
    let others = ["master", "primary", "replica", "slave"];
    match kind {
        kind if is(kind, "normal") => Ok(ClientType::Normal),
        kind if is(kind, "pubsub") => Ok(ClientType::PubSub),
        kind if others.iter().any(|other| is(kind, other)) => Ok(ClientType::Replication),
        kind => Err(RespValue::error(format!("ERR Unknown client type '{}'", printable(kind)))),
    }
}

fn integer(option: &str, value: &[u8]) -> Result<i64, RespValue> {
    parse_i64(value)
        .map_err(|_| RespValue::error(format!("ERR {option} is not an integer or out of range")))
}

fn positive(option: &str, value: &[u8]) -> Result<u64, RespValue> {
    match integer(option, value)? {
        number @ 1.. => Ok(number.cast_unsigned()),
        _ => Err(RespValue::error(format!("ERR {option} should be greater than 0"))),
    }
}

/// The letters of `value`, each once.
fn letters(option: &str, value: &[u8], known: &str) -> Result<Vec<char>, RespValue> {
    if !value.iter().all(|letter| known.as_bytes().contains(letter)) {
        let value = printable(value);
        return Err(RespValue::error(format!(
            "ERR Unknown {option} found in the provided filter: {value}"
        )));
    }
    Ok(known.bytes().filter(|letter| value.contains(letter)).map(char::from).collect())
}

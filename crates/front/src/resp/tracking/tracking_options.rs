//! The arguments of `CLIENT TRACKING`, with the errors of Redis in its order.

use std::sync::Arc;

use bytes::Bytes;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::parse::{is, parse_i64, printable, syntax_error};
use raftcache_core::types::RespValue;

use crate::resp::clients::Client;
use crate::validate::invalid;

/// The most prefixes that one connection may track. Each is compared with all others.
const PREFIXES_MAX: usize = 256;
const PREFIX_BYTES_MAX: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TrackingMode {
    #[default]
    AllReads,
    OptIn,
    OptOut,
    Broadcast,
}

#[derive(Clone, Debug, Default)]
pub struct TrackingOptions {
    pub mode: TrackingMode,
    pub no_loop: bool,
    pub(in crate::resp) redirect: Option<Arc<Client>>,
    /// Invariant: sorted and distinct; empty unless the mode is `Broadcast`.
    pub prefixes: Vec<Bytes>,
}

fn refusal<T>(text: &str) -> Result<T, RespValue> {
    Err(RespValue::error(format!("ERR {text}")))
}

pub(in crate::resp) fn no_redirect_target() -> RespValue {
    RespValue::error("ERR The client ID you want redirect to does not exist")
}

impl TrackingOptions {
    /// Parses `ON|OFF [option ...]` for a connection that has the `current` options. `None` is `OFF`.
    /// `find` gives the target of `REDIRECT`.
    pub(in crate::resp) fn parse(
        args: &[Bytes],
        current: Option<&Self>,
        find: impl Fn(u64) -> Option<Arc<Client>>,
    ) -> Result<Option<Self>, RespValue> {
        let (switch, mut rest) = args.split_first().ok_or_else(syntax_error)?;
        let (mut options, mut prefixes) = (Self::default(), Vec::new());
        let (mut broadcast, mut opt_in, mut opt_out) = (false, false, false);
        while let Some(option) = rest.split_off_first() {
            match option {
                _ if is(option, "bcast") => broadcast = true,
                _ if is(option, "optin") => opt_in = true,
                _ if is(option, "optout") => opt_out = true,
                _ if is(option, "noloop") => options.no_loop = true,
                _ if is(option, "prefix") => {
                    prefixes.push(rest.split_off_first().ok_or_else(syntax_error)?)
                }
                _ if is(option, "redirect") => {
                    options.redirect_to(rest.split_off_first().ok_or_else(syntax_error)?, &find)?;
                }
                _ => return Err(syntax_error()),
            }
        }
        if !is(switch, "on") {
            return if is(switch, "off") { Ok(None) } else { Err(syntax_error()) };
        }
        if !broadcast && !prefixes.is_empty() {
            return refusal("PREFIX option requires BCAST mode to be enabled");
        }
        options.mode = next_mode(current.map(|it| it.mode), [broadcast, opt_in, opt_out])?;
        if broadcast {
            options.prefixes = merge_prefixes(current.map_or(&[], |it| &it.prefixes), &prefixes)?;
        }
        Ok(Some(options))
    }

    fn redirect_to(
        &mut self,
        id: &Bytes,
        find: impl Fn(u64) -> Option<Arc<Client>>,
    ) -> Result<(), RespValue> {
        if self.redirect.is_some() {
            return refusal("A client can only redirect to a single other client");
        }
        self.redirect = Some(find(parse_i64(id)?.cast_unsigned()).ok_or_else(no_redirect_target)?);
        Ok(())
    }
}

fn next_mode(current: Option<TrackingMode>, flags: [bool; 3]) -> Result<TrackingMode, RespValue> {
    use TrackingMode::{AllReads, Broadcast, OptIn, OptOut};
    let cannot_switch = |what| {
        refusal(&format!(
            "You can't switch {what} before disabling tracking for this client, and then re-enabling it with a \
             different mode."
        ))
    };
    let [broadcast, opt_in, opt_out] = flags;
    if current.is_some_and(|mode| (mode == Broadcast) != broadcast) {
        return cannot_switch("BCAST mode on/off");
    }
    match (opt_in, opt_out, current) {
        (false, false, _) => Ok(if broadcast { Broadcast } else { AllReads }),
        _ if broadcast => refusal("OPTIN and OPTOUT are not compatible with BCAST"),
        (true, true, _) => refusal("You can't specify both OPTIN mode and OPTOUT mode"),
        (true, _, Some(OptOut)) | (_, true, Some(OptIn)) => cannot_switch("OPTIN/OPTOUT mode"),
        _ => Ok(if opt_in { OptIn } else { OptOut }),
    }
}

fn merge_prefixes(old: &[Bytes], new: &[&Bytes]) -> Result<Vec<Bytes>, RespValue> {
    if old.len() + new.len() > PREFIXES_MAX || new.iter().any(|it| it.len() > PREFIX_BYTES_MAX) {
        let limit =
            format!("a connection has at most {PREFIXES_MAX}, of {PREFIX_BYTES_MAX} bytes each");
        return Err(error_reply(&invalid("prefixes", limit)));
    }
    for (at, prefix) in new.iter().enumerate() {
        let provided = new[at + 1..].iter().map(|other| (*other, "another provided"));
        for (other, kind) in old.iter().map(|other| (other, "an existing")).chain(provided) {
            if prefix.starts_with(other) || other.starts_with(prefix) {
                let (prefix, other) = (printable(prefix), printable(other));
                return refusal(&format!(
                    "Prefix '{prefix}' overlaps with {kind} prefix '{other}'. Prefixes for a single client must not \
                     overlap."
                ));
            }
        }
    }
    let mut all = old.to_vec();
    all.extend(new.iter().map(|prefix| Bytes::copy_from_slice(prefix)));
    all.extend(new.is_empty().then(Bytes::new));
    all.sort_unstable();
    all.dedup();
    Ok(all)
}

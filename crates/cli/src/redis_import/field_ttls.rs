//! Reads the TTLs of hash fields, and of the members of Dragonfly's sets.

use anyhow::ensure;
use bytes::Bytes;
use redis::Value;

use super::key_reader::KeyReader;
use crate::redis_server::connection::{array, command, integer, is_unknown_command, lacks_command};

/// The best command that the source has not refused yet.
#[derive(Clone, Copy, Debug)]
pub(super) enum FieldTtlCommand {
    Hpttl,
    Httl,
    /// Without this one either, no field expires.
    Fieldttl,
}

/// The milliseconds that each field has left, if it expires. `None` if a field is gone: it may have expired.
type FieldTtls = Option<Vec<Option<u64>>>;

impl KeyReader {
    pub async fn field_ttls(&self, key: &Bytes, fields: &[Bytes]) -> anyhow::Result<FieldTtls> {
        use FieldTtlCommand::{Fieldttl, Hpttl, Httl};
        loop {
            let tried = if fields.is_empty() { Fieldttl } else { self.field_ttl_command.get() };
            let (name, unit_ms) = match tried {
                Hpttl => ("HPTTL", 1),
                Httl => ("HTTL", 1_000),
                Fieldttl => return self.member_ttls(key, fields).await,
            };
            let ask =
                [&command![name, key, "FIELDS", fields.len().to_string()][..], fields].concat();
            let mut connection = self.connection();
            let reply = connection.pipeline(&[ask]).await?.remove(0);
            match tried {
                Hpttl if lacks_command(&reply) => self.field_ttl_command.set(Httl),
                // A missing right must not pass for a source without TTLs.
                Httl if is_unknown_command(&reply) => self.field_ttl_command.set(Fieldttl),
                _ => {
                    connection.check(name.as_bytes(), &reply)?;
                    return ttls_of(array(&reply)?, fields.len(), unit_ms);
                }
            }
        }
    }

    /// False if a member of the set is gone.
    pub async fn members_persist(&self, key: &Bytes, members: &[Bytes]) -> anyhow::Result<bool> {
        let Some(ttls) = self.member_ttls(key, members).await? else { return Ok(false) };
        ensure!(ttls.iter().all(Option::is_none), "the TTLs of set members are not supported");
        Ok(true)
    }

    async fn member_ttls(&self, key: &Bytes, members: &[Bytes]) -> anyhow::Result<FieldTtls> {
        if !self.has_member_expiry {
            return Ok(Some(vec![None; members.len()]));
        }
        let asks = Vec::from_iter(members.iter().map(|member| command!["FIELDTTL", key, member]));
        ttls_of(&self.connection().pipeline(&asks).await?, members.len(), 1_000)
    }
}

fn ttls_of(replies: &[Value], count: usize, unit_ms: u64) -> anyhow::Result<FieldTtls> {
    let ttls: Vec<i64> = replies.iter().map(integer).collect::<Result<_, _>>()?;
    let in_ms = |ttl: &i64| u64::try_from(*ttl).ok().map(|ttl| ttl.saturating_mul(unit_ms).max(1));
    let all_exist = ttls.len() == count && ttls.iter().all(|ttl| *ttl >= -1);
    Ok(all_exist.then(|| ttls.iter().map(in_ms).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_that_expired_after_its_read_is_not_copied() {
        let read = |ttls: [i64; 2]| ttls_of(&ttls.map(Value::Int), 2, 1_000).unwrap();
        assert_eq!([[-1, 2], [-2, 5]].map(read), [Some(vec![None, Some(2_000)]), None]);
    }
}

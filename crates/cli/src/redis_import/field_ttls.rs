//! Reads the TTLs of hash fields.

use anyhow::ensure;
use bytes::Bytes;
use redis_protocol::resp2::types::BytesFrame;

use super::source_server::{SourceConnection, array, command, integer};

impl SourceConnection {
    /// The writes that give these fields their TTLs. `None` if a field is gone: it may have expired.
    pub async fn field_expiries(
        &mut self,
        key: &Bytes,
        fields: &[Bytes],
    ) -> anyhow::Result<Option<Vec<Vec<Bytes>>>> {
        if !self.has_field_expiry || fields.is_empty() {
            return Ok(self.members_persist(key, fields).await?.then(Vec::new));
        }
        let ask = |name: &str| {
            [&command![name, key, "FIELDS", fields.len().to_string()][..], fields].concat()
        };
        // Hashes without TTLs need no right to `HPTTL`.
        let mut ttls = integers(array(&self.ask(ask("HTTL")).await?)?)?;
        if ttls.iter().any(|ttl| *ttl >= 0) {
            ttls = integers(array(&self.ask(ask("HPTTL")).await?)?)?;
        }
        Ok(expire_all(fields, &ttls))
    }

    /// Asks Dragonfly's `FIELDTTL` about fields or members of a set. False if one is gone.
    pub async fn members_persist(
        &mut self,
        key: &Bytes,
        members: &[Bytes],
    ) -> anyhow::Result<bool> {
        if !self.has_member_expiry {
            return Ok(true);
        }
        let asks = Vec::from_iter(members.iter().map(|member| command!["FIELDTTL", key, member]));
        let ttls = integers(&self.pipeline(&asks).await?)?;
        ensure!(ttls.iter().all(|ttl| *ttl < 0), "a TTL that only FIELDTTL shows is not supported");
        Ok(ttls.iter().all(|ttl| *ttl == -1))
    }
}

fn integers(replies: &[BytesFrame]) -> anyhow::Result<Vec<i64>> {
    replies.iter().map(integer).collect()
}

fn expire_all(fields: &[Bytes], ttls_ms: &[i64]) -> Option<Vec<Vec<Bytes>>> {
    if ttls_ms.len() != fields.len() || ttls_ms.iter().any(|ms| *ms < -1) {
        return None;
    }
    let expiring = fields.iter().zip(ttls_ms.iter().copied()).filter(|(_, ms)| *ms >= 0);
    // A TTL of 0 could delete the staging key.
    Some(
        expiring
            .map(|(field, ms)| command!["HPEXPIRE", ms.max(1).to_string(), "FIELDS", "1", field])
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_that_expired_after_its_read_is_not_copied() {
        let writes =
            |ttls: [i64; 2]| expire_all(&command!["a", "b"][..], &ttls).map(|all| all.len());
        assert_eq!([[-1, -1], [-1, 0], [-2, 5]].map(writes), [Some(0), Some(1), None]);
    }
}

//! The controller's peer messages: hello, control, table, level, script, users. A change belongs to a new level.

use bytes::Bytes;
use raftcache_base::transport::PeerRefusal;
use raftcache_core::cluster::table::{NodeInfo, RoutingTable};
use raftcache_core::cluster::table_record;
use raftcache_core::types::{Level, NodeId, RoutingEpoch};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::formation::founders::Founders;

/// A node's identity and its view of the cluster. Both the request and the response of a hello.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    pub node: NodeId,
    pub info: NodeInfo,
    /// The sender's cluster, once it has saved the founders.
    pub founders: Option<Founders>,
    /// Epoch of the sender's routing table.
    pub epoch: RoutingEpoch,
    /// Peer addresses that the sender knows. A node without a routing table may need them.
    pub peers: Vec<(NodeId, String)>,
}

/// Asks the controller's leader to apply a command, or in a script frame to read a script.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ControlRequest {
    /// How long the sender waits, milliseconds.
    pub timeout_ms: u64,
    /// The command, encoded by `codec::cluster_record`. In a script frame, the 20 bytes of the script's SHA-1.
    pub command: Bytes,
}

/// The outcome of a `ControlRequest`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ControlAnswer {
    /// Applied; the reply as `codec::cluster_record` encodes it. For a script frame, a `ScriptAnswer`.
    Reply(Bytes),
    /// Not applied: another node leads.
    NotLeader(Option<NodeId>),
    /// The proposal failed or timed out.
    Failed {
        /// True if the command may have been applied.
        unknown: bool,
        detail: String,
    },
}

/// The result of reading a script.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScriptAnswer {
    /// The leader's routing epoch at the time of the read.
    pub epoch: RoutingEpoch,
    /// `None` if the script is not stored.
    pub text: Option<Bytes>,
}

/// Asks for a table newer than `epoch`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TableRequest {
    /// Epoch the sender has.
    pub epoch: RoutingEpoch,
    /// How long the receiver may wait for a newer table, milliseconds.
    pub wait_ms: u64,
}

/// The receiver's table, if it is newer than the requested epoch. Libraries that the sender has are left out.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TableAnswer {
    pub newer: Option<RoutingTable>,
}

impl TableAnswer {
    /// The message, with the table's fields of levels above 1.
    pub fn encode(&self) -> Bytes {
        table_record::encode(self, self.newer.as_ref())
    }

    /// Reads what `encode` wrote.
    pub fn decode(bytes: &[u8]) -> Result<Self, PeerRefusal> {
        let answer = table_record::decode::<Self>(bytes, "table", |answer| answer.newer.as_mut());
        answer.map_err(|error| PeerRefusal(error.to_string()))
    }
}

/// Asks a node for its highest level, and raises its data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LevelRequest {
    /// The data directory that the sender means. A node with another one refuses.
    pub store_id: u128,
    /// The directory has at least this level before the node answers. Level 1 only asks.
    pub raise_to: Level,
}

/// The response to a `LevelRequest`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LevelAnswer {
    /// The highest level of the node's build.
    pub level_max: Level,
}

/// The newest users that a node has. Both the request and the response.
#[derive(Serialize, Deserialize)]
pub struct UsersMessage {
    pub cluster_id: u128,
    /// The sender has caught up with the cluster's users since it started.
    pub is_confirmed: bool,
    /// The users, encoded by `StoredUsers::encode`.
    pub users: Bytes,
}

pub fn encode<T: Serialize>(message: &T) -> Bytes {
    postcard::to_vec(message).expect("plain data into a vector cannot fail").into()
}

/// Decodes a peer's message. Trailing bytes are an error.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], what: &'static str) -> Result<T, PeerRefusal> {
    match postcard::take_from_bytes(bytes) {
        Ok((message, [])) => Ok(message),
        Ok(_) | Err(_) => Err(PeerRefusal(format!("{what}: malformed"))),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raftcache_core::cluster::machine::Founder;
    use raftcache_core::types::wire::hex;

    use super::*;

    fn hello() -> Hello {
        let info = NodeInfo {
            store_id: 3,
            peer_addr: "p".to_owned(),
            grpc_addr: "g".to_owned(),
            http_addr: "h".to_owned(),
            zone: "z".to_owned(),
            resp_addr: "r".to_owned(),
            weight: 1,
        };
        let founders = Founders::of(vec![Founder { node: NodeId(1), store_id: 3 }]);
        let peers = vec![(NodeId(2), "q".to_owned())];
        Hello { node: NodeId(1), info, founders, epoch: RoutingEpoch(300), peers }
    }

    /// These bytes belong to level 1.
    #[test]
    fn bytes_are_golden() {
        let without = Hello { founders: None, ..hello() };
        assert_eq!(hex(&encode(&without)), "0103017001670168017a01720100ac0201020171");
        let cluster_id = "b98ea4fda7a6bca3f38ddedacaf4a3c6b58602";
        let with = format!("0103017001670168017a01720101{cluster_id}010103ac0201020171");
        assert_eq!(hex(&encode(&hello())), with);
        let request = ControlRequest { timeout_ms: 5, command: Bytes::from_static(&[7]) };
        assert_eq!(hex(&encode(&request)), "050107");
        let answers = [
            (ControlAnswer::Reply(Bytes::from_static(&[7])), "000107"),
            (ControlAnswer::NotLeader(None), "0100"),
            (ControlAnswer::NotLeader(Some(NodeId(2))), "010102"),
            (ControlAnswer::Failed { unknown: true, detail: "d".to_owned() }, "02010164"),
        ];
        for (answer, bytes) in answers {
            assert_eq!(hex(&encode(&answer)), bytes);
        }
        let request = TableRequest { epoch: RoutingEpoch(3), wait_ms: 4 };
        assert_eq!(hex(&encode(&request)), "0304");
        assert_eq!(hex(&TableAnswer { newer: None }.encode()), "00");
        let nodes = BTreeMap::from([(NodeId(1), hello().info)]);
        let newer = Some(RoutingTable { nodes, ..RoutingTable::default() });
        let table =
            "01 00000000000000 010103017001670168017a017201 0000 00000000 00000000 000000000000";
        assert_eq!(hex(&TableAnswer { newer }.encode()), table.replace(' ', ""));
    }

    /// These bytes belong to level 2.
    #[test]
    fn the_bytes_of_a_script_answer_are_golden() {
        let answer = |text| hex(&encode(&ScriptAnswer { epoch: RoutingEpoch(300), text }));
        assert_eq!(answer(None), "ac0200");
        assert_eq!(answer(Some(Bytes::from_static(b"ab"))), "ac0201026162");
    }

    #[test]
    fn cut_or_longer_input_is_refused() {
        let bytes = encode(&hello());
        assert_eq!(decode::<Hello>(&bytes, "hello"), Ok(hello()));
        for len in 0..bytes.len() {
            assert!(decode::<Hello>(&bytes[..len], "hello").is_err());
        }
        let longer = [&bytes[..], &[0]].concat();
        assert!(decode::<Hello>(&longer, "hello").is_err());
    }
}

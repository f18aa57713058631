//! Sends commands to both servers. Replies may differ only as a sentence of the reference says.

use std::collections::BTreeSet;

use raftcache_core::types::double::{DoubleText, parse_double};

use crate::resp_differential::client::{Client, Words, words};
use crate::resp_differential::pair::typed;
use crate::resp_differential::reply::Reply;
use crate::resp_differential::{document, exempt};

/// Runs the commands in `ARGV`, each after its length. Each reply has a table of its own, because a nil ends an array.
const SCRIPT: &str = "redis.setresp(tonumber(ARGV[1]))
local out, at = {}, 2
while at <= #ARGV do
  local last = at + tonumber(ARGV[at])
  out[#out + 1] = {redis.pcall(unpack(ARGV, at + 1, last))}
  at = last + 1
end
return out";

/// Differences of one command that a run reports.
const REPORTS_PER_COMMAND: usize = 4;

/// How a batch of commands is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wrapping {
    Pipeline,
    Transaction,
    Script,
}

/// Valkey has removed the name of Redis from the errors of scripts.
fn in_redis_wording(reply: &Reply) -> Reply {
    let Some(text) = reply.error() else { return reply.clone() };
    let text = text.replace("calling command from", "calling Redis command from");
    Reply::Error(text.replace("Unknown command called", "Unknown Redis command called").into())
}

fn name(command: &Words) -> String {
    String::from_utf8_lossy(&command[0]).to_ascii_lowercase()
}

/// Whether the check of this command's reply asks the servers again, so that no other command may follow it.
pub fn ends_batch(command: &Words) -> bool {
    let name = name(command);
    name.ends_with("scan") || name.contains("rand") || name == "spop" || name == "hincrbyfloat"
}

/// A connection to each server.
pub struct Comparison {
    ours: Client,
    theirs: Client,
    protocol: &'static str,
    /// The order of hashes and sets, and the encoding of collections, may differ.
    pub allows_other_layout: bool,
    document: String,
    /// The batches since the last `reset`.
    history: Vec<String>,
    /// See [`super::Family::normalize`].
    pub normalize: fn(&Words, Reply) -> Reply,
    /// The command name and the report of each difference.
    differences: Vec<(String, String)>,
}

impl Comparison {
    pub async fn connect(ours: u16, theirs: u16, protocol: &'static str) -> Self {
        let (ours, theirs) =
            (Client::fresh(ours, protocol).await, Client::fresh(theirs, protocol).await);
        Comparison {
            ours,
            theirs,
            protocol,
            allows_other_layout: false,
            document: document(),
            history: Vec::new(),
            normalize: |_, reply| reply,
            differences: Vec::new(),
        }
    }

    /// Records a difference. The first has the commands that led to it; later ones may be its consequences.
    pub fn report(&mut self, name: &str, difference: &str) {
        let history = if self.differences.is_empty() { &self.history[..] } else { &[] };
        let report = format!("{}\nRESP{}, {difference}", history.join("\n"), self.protocol);
        let entry = (name.to_owned(), report);
        let earlier = self.differences.iter().filter(|(other, _)| other == name).count();
        if earlier < REPORTS_PER_COMMAND && !self.differences.contains(&entry) {
            self.differences.push(entry);
        }
    }

    /// All reports; empty if the servers agreed.
    #[must_use]
    pub fn finish(self) -> String {
        self.differences.into_iter().map(|(_, report)| report + "\n").collect()
    }

    /// Removes all keys, then runs `setup`.
    pub async fn reset(&mut self, setup: &[Words]) {
        let commands = [&[words("FLUSHALL")], setup].concat();
        for reply in self.run(&commands, Wrapping::Pipeline).await {
            assert_eq!(reply.error(), None);
        }
        self.history.clear();
    }

    /// Returns our replies; none if both servers refused the whole batch.
    pub async fn run(&mut self, batch: &[Words], wrapping: Wrapping) -> Vec<Reply> {
        self.run_together(&[(batch.to_vec(), wrapping)]).await
    }

    /// Sends all batches as one pipeline. Returns our replies, without those of refused batches.
    pub async fn run_together(&mut self, batches: &[(Vec<Words>, Wrapping)]) -> Vec<Reply> {
        let wrapped = Vec::from_iter(
            batches.iter().map(|(batch, wrapping)| wrap(batch, *wrapping, self.protocol)),
        );
        let commands = wrapped.concat();
        let (mut ours, mut theirs) = tokio::join!(
            self.ours.ask_all(&commands, usize::MAX),
            self.theirs.ask_all(&commands, usize::MAX)
        );
        let mut replies = Vec::new();
        for ((batch, wrapping), sent) in batches.iter().zip(&wrapped) {
            let both = [&mut ours, &mut theirs].map(|all| Vec::from_iter(all.drain(..sent.len())));
            replies.extend(self.compare(batch, *wrapping, both).await);
        }
        replies
    }

    async fn compare(
        &mut self,
        batch: &[Words],
        wrapping: Wrapping,
        [ours, theirs]: [Vec<Reply>; 2],
    ) -> Vec<Reply> {
        let lines = Vec::from_iter(batch.iter().map(typed));
        self.history.push(format!("{wrapping:?}: {}", lines.join("; ")));
        let (ours, theirs) =
            match (command_replies(ours, wrapping), command_replies(theirs, wrapping)) {
                (Ok(ours), Ok(theirs)) if ours.len() == theirs.len() => (ours, theirs),
                (ours, theirs) => {
                    if ours != theirs {
                        let batch = self.history.last().expect("this batch");
                        let replies = format!("  ours:  {ours:?}\n  Redis: {theirs:?}");
                        self.report("batch", &format!("{batch}\n{replies}"));
                    }
                    return Vec::new();
                }
            };
        for (command, (ours, theirs)) in batch.iter().zip(ours.iter().zip(&theirs)) {
            let [ours, theirs] =
                &[ours, theirs].map(|reply| (self.normalize)(command, in_redis_wording(reply)));
            if ours == theirs {
                continue;
            }
            let Some(sentence) = self.excuse(command, ours, theirs).await else {
                let [ours, theirs] = [ours, theirs].map(|reply| format!("{reply:?}"));
                let replies = format!("  ours:  {ours:.2000}\n  Redis: {theirs:.2000}");
                self.report(
                    &name(command),
                    &format!("{wrapping:?}: {}\n{replies}", typed(command)),
                );
                continue;
            };
            assert!(self.document.contains(sentence), "the reference does not say {sentence:?}");
        }
        ours
    }

    /// The words of the document that allow this difference.
    async fn excuse(
        &mut self,
        command: &Words,
        ours: &Reply,
        theirs: &Reply,
    ) -> Option<&'static str> {
        if let Some(sentence) = exempt::named(command, ours, theirs) {
            return Some(sentence);
        }
        if ours.error().is_some() || theirs.error().is_some() {
            return None;
        }
        let name = name(command);
        let theirs = &if name.trim_start_matches('b').starts_with('z') {
            if with_fewest_digits(theirs) == *ours {
                return Some("the fewest digits");
            }
            as_our_scores(theirs)
        } else {
            theirs.clone()
        };
        if name.contains('z') && without_negative_zero(ours) == *theirs {
            return Some("A score of -0 is stored as 0");
        }
        let same_shape = shape(ours) == shape(theirs);
        match name.as_str() {
            "hgetall" | "hkeys" | "hvals" | "smembers" | "sinter" | "sunion" | "sdiff" => {
                let width = if name == "hgetall" { 2 } else { 1 };
                let same = sorted(&leaves(ours), width) == sorted(&leaves(theirs), width);
                (self.allows_other_layout && same_shape && same).then_some("come in another order")
            }
            "hscan" | "sscan" | "zscan" => {
                let ours = finish_scan(&mut self.ours, command, ours).await?;
                let mut theirs = finish_scan(&mut self.theirs, command, theirs).await?;
                // Only Redis may return an element twice.
                theirs.dedup();
                (command[2] != b"0" || ours == theirs).then_some("other cursors and other pages")
            }
            "hrandfield" | "srandmember" | "zrandmember" => (same_shape
                && self.are_elements(command, ours).await)
                .then_some("other random elements"),
            "spop" if same_shape => {
                // Redis puts its members back and removes ours.
                self.theirs.ask(&with_key("SADD", command, &leaves(theirs))).await;
                let removed = self.theirs.ask(&with_key("SREM", command, &leaves(ours))).await;
                (removed == Reply::Integer(leaves(ours).len() as i64))
                    .then_some("other random elements")
            }
            "hincrbyfloat" if exempt::float_sum(command, ours, theirs) => {
                let pair = [Reply::Bulk(Some(command[2].clone())), ours.clone()];
                self.theirs.ask(&with_key("HSET", command, &pair)).await;
                Some("last digits can differ")
            }
            "object" => {
                let encodings = [ours.bulk()?, theirs.bulk()?];
                let forms =
                    [["listpack", "hashtable"], ["listpack", "skiplist"], ["intset", "hashtable"]];
                let of_one_type = forms
                    .iter()
                    .any(|pair| pair.iter().all(|form| encodings.contains(&form.as_bytes())));
                (self.allows_other_layout && of_one_type).then_some("at other sizes")
            }
            "xinfo" => (without_tree(ours) == without_tree(theirs)).then_some("`radix-tree-keys`"),
            // The keys of a map that passed through a Lua table.
            "xread" if self.protocol == "3" && self.allows_other_layout => {
                (without_tree(ours) == without_tree(theirs)).then_some("come in another order")
            }
            _ => None,
        }
    }

    /// Whether Redis has each of our random elements, with its value or score. Only a negative count repeats one.
    async fn are_elements(&mut self, command: &Words, ours: &Reply) -> bool {
        let lookup = match name(command).as_str() {
            "hrandfield" => "HGET",
            "zrandmember" => "ZSCORE",
            _ => "SISMEMBER",
        };
        let picks = sorted(&leaves(ours), if command.len() == 4 { 2 } else { 1 });
        let lookups: Vec<Words> =
            picks.iter().map(|pick| with_key(lookup, command, &pick[..1])).collect();
        let found = self.theirs.ask_all(&lookups, usize::MAX).await;
        let exist = picks.iter().zip(&found).all(|(pick, found)| match pick.get(1) {
            Some(value) => *value == as_our_scores(found),
            None => {
                matches!(found, Reply::Bulk(Some(_)) | Reply::Integer(1) | Reply::Other(',', ..))
            }
        });
        let may_repeat = command.get(2).is_some_and(|count| count.starts_with(b"-"));
        exist && (may_repeat || BTreeSet::from_iter(&picks).len() == picks.len())
    }
}

fn wrap(batch: &[Words], wrapping: Wrapping, protocol: &str) -> Vec<Words> {
    match wrapping {
        Wrapping::Pipeline => batch.to_vec(),
        Wrapping::Transaction => [&[words("MULTI")], batch, &[words("EXEC")]].concat(),
        Wrapping::Script => {
            let mut eval: Words = ["EVAL", SCRIPT, "1", "f:a", protocol].map(Vec::from).into();
            for command in batch {
                eval.push(command.len().to_string().into());
                eval.extend(command.iter().cloned());
            }
            vec![eval]
        }
    }
}

/// The reply of each command, or all that the server said if it refused the batch.
fn command_replies(replies: Vec<Reply>, wrapping: Wrapping) -> Result<Vec<Reply>, Vec<Reply>> {
    match wrapping {
        Wrapping::Pipeline => Ok(replies),
        Wrapping::Transaction => {
            replies.last().and_then(Reply::array).map(<[Reply]>::to_vec).ok_or(replies)
        }
        Wrapping::Script => {
            let Some(tables) = replies[0].array() else { return Err(replies) };
            let unwrapped = |table: &Reply| {
                table.array().unwrap().first().cloned().unwrap_or(Reply::Bulk(None))
            };
            Ok(tables.iter().map(unwrapped).collect())
        }
    }
}

/// Continues a scan from its first reply. Returns all elements, sorted; `None` after a reply that is no page.
async fn finish_scan(
    client: &mut Client,
    command: &Words,
    first: &Reply,
) -> Option<Vec<Vec<Reply>>> {
    let (mut command, mut page, mut found) = (command.clone(), first.clone(), Vec::new());
    for _ in 0..10_000 {
        page = as_our_scores(&page);
        let [cursor, items] = page.array()? else { return None };
        found.extend_from_slice(items.array()?);
        command[2] = cursor.bulk()?.to_vec();
        if command[2] == b"0" {
            return Some(sorted(&found, if name(&command) == "sscan" { 1 } else { 2 }));
        }
        page = client.ask(&command).await;
    }
    panic!("{} does not end", typed(&command))
}

/// The command `name` on the key of `command`.
fn with_key(name: &str, command: &Words, args: &[Reply]) -> Words {
    let args = args.iter().map(|arg| arg.bulk().expect("an element").to_vec());
    [name.into(), command[1].clone()].into_iter().chain(args).collect()
}

/// The scalars of a reply, in order.
fn leaves(reply: &Reply) -> Vec<Reply> {
    match reply {
        Reply::Array(Some(items)) | Reply::Other('%' | '~', _, items) => {
            items.iter().flat_map(leaves).collect()
        }
        scalar => vec![scalar.clone()],
    }
}

fn sorted(items: &[Reply], width: usize) -> Vec<Vec<Reply>> {
    let mut groups: Vec<Vec<Reply>> = items.chunks(width).map(<[Reply]>::to_vec).collect();
    groups.sort();
    groups
}

/// A reply with its types and lengths, but without its strings and scores.
fn shape(reply: &Reply) -> Reply {
    match reply {
        Reply::Bulk(Some(_)) => Reply::Bulk(Some(Vec::new())),
        Reply::Array(Some(items)) => Reply::Array(Some(items.iter().map(shape).collect())),
        Reply::Other(kind, _, items) => {
            Reply::Other(*kind, Vec::new(), items.iter().map(shape).collect())
        }
        other => other.clone(),
    }
}

/// A map without the values that describe Redis's radix tree. A RESP3 map is sorted, because a script reorders it.
fn without_tree(reply: &Reply) -> Reply {
    let mut reply = reply.clone();
    if let Reply::Array(Some(items)) | Reply::Other('%', _, items) = &mut reply {
        for [field, value] in items.as_chunks_mut().0 {
            if field.bulk().is_some_and(|field| field.starts_with(b"radix-tree-")) {
                *value = Reply::Integer(0);
            }
        }
    }
    if let Reply::Other('%', _, items) = &mut reply {
        *items = sorted(items, 2).concat();
    }
    reply
}

fn as_our_scores(reply: &Reply) -> Reply {
    without_negative_zero(&with_fewest_digits(reply))
}

fn without_negative_zero(reply: &Reply) -> Reply {
    with_texts(reply, |text| if text == b"-0" { b"0".into() } else { text.into() })
}

/// Redis 7.0 prints 17 digits, and later versions still do in the `ZSCAN` of a large set.
fn with_fewest_digits(reply: &Reply) -> Reply {
    with_texts(reply, |text| {
        let score =
            parse_double(text).filter(|it| DoubleText::with_17_digits(*it).as_bytes() == text);
        score.map_or_else(|| text.into(), |score| DoubleText::new(score).as_bytes().into())
    })
}

/// Changes the strings and doubles of a reply.
fn with_texts(reply: &Reply, change: fn(&[u8]) -> Vec<u8>) -> Reply {
    match reply {
        Reply::Bulk(Some(text)) => Reply::Bulk(Some(change(text))),
        Reply::Other(',', text, _) => Reply::Other(',', change(text), Vec::new()),
        Reply::Array(Some(items)) => {
            Reply::Array(Some(items.iter().map(|item| with_texts(item, change)).collect()))
        }
        other => other.clone(),
    }
}

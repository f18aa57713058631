//! Acknowledges the replies of pops. A shard keeps them for a retry until then, and refuses pops while it has too many.

use crate::ask::{Answer, Ask};
use crate::attempts::Attempts;
use crate::calls::{Client, Task};
use crate::error::{Error, Failure};
use crate::shared::task::spawn;

impl Client {
    /// Runs the task of a `Call`. If the response has a receipt, sends it back to the cluster in the background.
    pub(crate) async fn run_call<T>(
        &self,
        task: Task,
        mut read: impl FnMut(Answer, &Attempts) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let request_id =
            if let Ask::Call(call) = &task.ask { call.request_id.clone() } else { None };
        let read = |answer: Answer, attempts: &Attempts| {
            let receipt = if let Answer::Call(_, receipt) = &answer { *receipt } else { None };
            read(answer, attempts).map(|reply| (reply, receipt))
        };
        let (reply, receipt) = self.run(task, read).await?;
        if let Some((request_id, receipt)) = request_id.zip(receipt) {
            let ask = Ask::Receipt(request_id, receipt);
            let client = self.clone();
            // A failure does not concern the caller: the shard gives the reply up once it is overdue.
            spawn("acknowledge", async move {
                client.run(Task::of_all_keys(ask, true), |_, _| Ok(())).await
            });
        }
        Ok(reply)
    }
}

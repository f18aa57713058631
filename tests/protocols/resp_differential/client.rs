//! A client that sends commands as arrays of bulk strings and reads replies as they come.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::resp_differential::reply::Reply;

/// How long an answer may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A command: its words.
pub type Words = Vec<Vec<u8>>;

/// The words of a text, for commands that are written here.
pub fn words(text: &str) -> Words {
    text.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

/// One connection.
pub struct Client {
    socket: TcpStream,
    /// Bytes that have come and are not read.
    input: Vec<u8>,
}

impl Client {
    pub async fn connect(port: u16) -> std::io::Result<Client> {
        let socket = TcpStream::connect(("127.0.0.1", port)).await?;
        socket.set_nodelay(true)?;
        Ok(Client { socket, input: Vec::new() })
    }

    /// Speaks this version of the protocol, to a server that has no keys then.
    pub async fn fresh(port: u16, protocol: &str) -> Client {
        let mut client = Client::connect(port).await.unwrap();
        client.ask(&words(&format!("HELLO {protocol}"))).await;
        client.ask(&words("FLUSHALL")).await;
        client
    }

    pub async fn ask(&mut self, command: &Words) -> Reply {
        self.send(command).await;
        self.read().await
    }

    /// Sends so many `together`, and reads their answers before the next.
    pub async fn ask_all(&mut self, commands: &[Words], together: usize) -> Vec<Reply> {
        let mut answers = Vec::new();
        for part in commands.chunks(together) {
            self.send_all(part).await;
            for _ in part {
                answers.push(self.read().await);
            }
        }
        answers
    }

    pub async fn send(&mut self, command: &Words) {
        self.send_all(std::slice::from_ref(command)).await;
    }

    /// Sends a pipeline.
    pub async fn send_all(&mut self, commands: &[Words]) {
        let mut out = Vec::new();
        for command in commands {
            out.extend(format!("*{}\r\n", command.len()).into_bytes());
            for word in command {
                out.extend(format!("${}\r\n", word.len()).into_bytes());
                out.extend(word);
                out.extend(b"\r\n");
            }
        }
        self.send_bytes(&out).await;
    }

    pub async fn send_bytes(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).await.unwrap();
    }

    /// What comes until the server closes the connection.
    pub async fn rest(&mut self) -> String {
        let mut rest = std::mem::take(&mut self.input);
        let read = self.socket.read_to_end(&mut rest);
        // A reset is an end as well.
        drop(tokio::time::timeout(TIMEOUT, read).await.expect("an end"));
        String::from_utf8_lossy(&rest).into_owned()
    }

    pub async fn read(&mut self) -> Reply {
        loop {
            if let Some((reply, took)) =
                (!self.input.is_empty()).then(|| Reply::parse(&self.input)).flatten()
            {
                self.input.drain(..took);
                return reply;
            }
            let mut more = vec![0; 64 * 1024];
            let read = self.socket.read(&mut more);
            let read = tokio::time::timeout(TIMEOUT, read).await;
            let len = read.expect("an answer in time").unwrap();
            assert!(len > 0, "the server closed the connection");
            self.input.extend(&more[..len]);
        }
    }
}

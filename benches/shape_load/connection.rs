//! A RESP2 connection to a loopback port. It sends encoded requests, and checks each reply.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use crate::Result;

pub const TIMEOUT: Duration = Duration::from_secs(30);
pub const VALUE_BYTES_MAX: usize = 1_000_000;
const BUFFER_BYTES: usize = 64 << 10;

/// Connects to a loopback port, with a buffer for the replies.
pub fn dial(port: u16) -> Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(BufReader::with_capacity(BUFFER_BYTES, stream))
}

/// Commands that are sent together.
#[derive(Default)]
pub struct Request {
    encoded: String,
    /// The required start of each reply.
    expected: Vec<String>,
    pub writes: bool,
}

impl Request {
    pub fn command(mut self, arguments: &[&str], expected: &str) -> Self {
        self.encoded += &format!("*{}\r\n", arguments.len());
        for argument in arguments {
            self.encoded += &format!("${}\r\n{argument}\r\n", argument.len());
        }
        self.expected.push(expected.to_owned());
        self
    }

    /// Adds a command whose arguments are separated by spaces.
    pub fn read(self, line: &str, expected: &str) -> Self {
        self.command(&line.split(' ').collect::<Vec<_>>(), expected)
    }

    /// Like `read`, for a command that `WAIT` must follow.
    pub fn write(self, line: &str, expected: &str) -> Self {
        Self { writes: true, ..self.read(line, expected) }
    }

    pub fn multi(self, lines: &[String], expected: &str) -> Self {
        let opened = self.read("MULTI", "+OK");
        lines.iter().fold(opened, |it, line| it.write(line, "+QUEUED")).write("EXEC", expected)
    }
}

pub struct Connection {
    stream: BufReader<TcpStream>,
    waits: bool,
    buffer: Vec<u8>,
}

impl Connection {
    /// With `waits`, `WAIT 1` follows each request that writes, in the same pipeline.
    pub fn open(port: u16, waits: bool) -> Result<Self> {
        Ok(Self { stream: dial(port)?, waits, buffer: Vec::new() })
    }

    /// Returns the last command's reply, still encoded. An error at any depth of any reply fails.
    pub fn send(&mut self, request: &Request) -> Result<&str> {
        let waits = self.waits && request.writes;
        let mut bytes = request.encoded.as_bytes();
        if waits {
            self.buffer.clear();
            self.buffer.extend_from_slice(bytes);
            self.buffer.extend_from_slice(b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n");
            bytes = &self.buffer;
        }
        self.stream.get_mut().write_all(bytes)?;
        for expected in &request.expected {
            self.buffer.clear();
            self.append_reply()?;
            if !self.buffer.starts_with(expected.as_bytes()) {
                return Err(
                    format!("expected {expected:?}, got {}", self.buffer.escape_ascii()).into()
                );
            }
        }
        let end = self.buffer.len();
        if waits {
            self.append_reply()?;
            if !matches!(&self.buffer[end..], b":1\r\n" | b":2\r\n") {
                return Err("WAIT counted no replica".into());
            }
        }
        Ok(str::from_utf8(&self.buffer[..end])?)
    }

    fn append_reply(&mut self) -> Result {
        let mut remaining = 1;
        while remaining > 0 {
            remaining -= 1;
            let start = self.buffer.len();
            self.stream.read_until(b'\n', &mut self.buffer)?;
            match self.buffer[start..].trim_ascii_end() {
                [b'+' | b':', ..] | b"$-1" | b"*-1" => {}
                [b'*', count @ ..] => remaining += str::from_utf8(count)?.parse::<usize>()?,
                [b'$', length @ ..] => {
                    let length = str::from_utf8(length)?.parse::<usize>()?;
                    if length > VALUE_BYTES_MAX {
                        return Err(format!("a reply has a string of {length} bytes").into());
                    }
                    let body = self.buffer.len();
                    self.buffer.resize(body + length + 2, 0);
                    self.stream.read_exact(&mut self.buffer[body..])?;
                }
                [] => return Err("the server closed the connection".into()),
                error => return Err(String::from_utf8_lossy(error).into()),
            }
        }
        Ok(())
    }
}

/// The bulk strings of an encoded reply. No shape has a line break or a leading `$` in a string.
pub fn strings(reply: &str) -> impl Iterator<Item = &str> {
    let mut lines = reply.lines();
    std::iter::from_fn(move || {
        lines.find(|line| line.starts_with('$'))?;
        lines.next()
    })
}

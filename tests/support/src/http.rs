//! A web server for stubs: one request per connection.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

#[derive(Clone, Debug)]
pub struct Request {
    /// Method and path.
    pub line: String,
    /// In lower case.
    pub headers: String,
    pub body: String,
}

/// Status, further lines of the header, and body. With the status 0 nothing is answered.
pub type Answer = (u16, String, Vec<u8>);

pub fn json(status: u16, body: &impl ToString) -> Answer {
    (status, "Content-Type: application/json\r\n".to_owned(), body.to_string().into_bytes())
}

/// Serves until the process ends.
pub fn serve(listener: TcpListener, answer: impl Fn(Request) -> Answer + Send + Sync + 'static) {
    let answer = Arc::new(answer);
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let answer = answer.clone();
            thread::spawn(move || exchange(&stream, &*answer));
        }
    });
}

fn exchange(mut stream: &TcpStream, answer: impl Fn(Request) -> Answer) -> io::Result<()> {
    let (mut reader, mut head, mut body) = (BufReader::new(stream), String::new(), String::new());
    while reader.read_line(&mut head)? > 2 {}
    let (line, headers) = head.split_once(" HTTP/").unwrap_or_default();
    let (line, headers) = (line.to_owned(), headers.to_lowercase());
    let length =
        headers.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    reader.take(length.unwrap_or(0)).read_to_string(&mut body)?;
    let (status @ 1.., more, body) = answer(Request { line, headers, body }) else { return Ok(()) };
    let head = format!(
        "HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {}\r\n{more}\r\n",
        body.len()
    );
    stream.write_all(&[head.into_bytes(), body].concat())
}

//! A store's client against a scripted server on loopback.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::Access;
use crate::{Error, Key, Repository, Store};

/// A status and a body, or silence.
type Answer = Option<(u16, Vec<u8>)>;

fn refusal(status: u16, code: &str) -> Answer {
    Some((status, format!("<Error><Code>{code}</Code><Message>no</Message></Error>").into()))
}

/// A store whose server answers by the head of each request, in lower case, and its body.
fn store(answer: impl FnMut(&str, Vec<u8>) -> Answer + Send + 'static) -> Store {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());

    let answer = Arc::new(Mutex::new(answer));
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let answer = answer.clone();
            std::thread::spawn(move || serve(stream, &|head, body| answer.lock()(head, body)));
        }
    });

    let variables = [
        ("AWS_ENDPOINT_URL_S3", endpoint.as_str()),
        ("AWS_REGION", "test"),
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    let variables = variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
    Store::open_with("s3://bucket", &Access { variables, ..Access::default() }).unwrap()
}

fn serve(mut stream: TcpStream, answer: &dyn Fn(&str, Vec<u8>) -> Answer) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }

        let head = head.to_ascii_lowercase();
        let len = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; len.unwrap_or(0)];
        reader.read_exact(&mut body)?;

        if let Some((status, body)) = answer(&head, body) {
            let fields = "ETag: \"1\"\r\nLast-Modified: Mon, 04 Jan 2027 00:00:00 GMT";
            write!(stream, "HTTP/1.1 {status} X\r\n{fields}\r\nContent-Length: {}\r\n\r\n", body.len())?;
            stream.write_all(&body)?;
        }
    }
}

#[tokio::test]
async fn throttling_and_silence_are_outlasted_in_both_directions() {
    let mut count = 0;
    let store = store(move |_, _| {
        count += 1;
        match count % 5 {
            1 => None,
            2..=4 => refusal(503, "SlowDown"),
            _ => Some((200, b"data".into())),
        }
    });

    assert_eq!(store.get("name").await.unwrap(), "data");
    store.put("name", vec![Bytes::from(vec![0; 32 << 10])]).await.unwrap();
    assert!(store.is_throttled());
}

#[tokio::test]
async fn a_checksum_is_sent_once_object_lock_has_asked_for_one() {
    let plain = Arc::new(Mutex::new(0));
    let counted = plain.clone();
    let store = store(move |head, _| {
        if head.contains("x-amz-checksum-sha256:") {
            return Some((200, Vec::new()));
        }
        *counted.lock() += 1;
        refusal(400, "InvalidRequest")
    });

    assert!(store.put_new("first", Bytes::from("1")).await.unwrap());
    store.put("second", vec![Bytes::from("2")]).await.unwrap();
    assert_eq!(*plain.lock(), 1);
}

#[tokio::test]
async fn an_archived_object_is_named() {
    let store = store(|_, _| refusal(403, "InvalidObjectState"));
    assert!(matches!(store.probe("name").await, Err(Error::Archived(name)) if name == "name"));
}

#[tokio::test]
async fn init_needs_no_conditional_write_and_knows_its_own_after_a_lost_reply() {
    for has_conditions in [false, true] {
        let mut config = None;
        let store = store(move |head, body| match &config {
            _ if head.contains("list-type") => Some((200, b"<ListBucketResult></ListBucketResult>".into())),
            _ if head.starts_with("put /bucket/config.") => Some((200, Vec::new())),
            Some(stored) if head.starts_with("get /bucket/config ") => Some((200, Vec::clone(stored))),
            _ if head.starts_with("get") => refusal(404, "NoSuchKey"),
            _ if head.contains("if-none-match") && !has_conditions => refusal(501, "NotImplemented"),
            Some(_) => refusal(412, "PreconditionFailed"),
            None => {
                config = Some(body);
                if has_conditions { refusal(500, "InternalError") } else { Some((200, Vec::new())) }
            }
        });

        let key = Key::parse(b"a key of some length");
        Repository::init(store.clone(), &key).await.unwrap();
        Repository::open(store, &key).await.unwrap();
    }
}

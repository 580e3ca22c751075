//! Just enough of HTTP, S3 and Kafka to ask the running gateway and endpoint after every step, without other programs.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::SystemTime;

use bytes::{Buf, BufMut, Bytes};
use ring::{digest, hmac};
use weft_kafka::batch::Batch;
use weft_kafka::records;
use weft_tests::PATIENCE;

/// A user's access key.
pub(crate) struct Key {
    pub(crate) id: String,
    pub(crate) secret: String,
}

fn connect(port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    Ok(stream)
}

/// The status and the body of a GET.
pub(super) fn get(port: u16, path: &str, headers: &str) -> io::Result<(u16, String)> {
    request(port, &format!("GET {path}"), headers, "")
}

/// A call of MLflow's or the Hub's API. `line` is the method and the path.
pub(super) fn call_api(port: u16, key: &Key, line: &str, body: &str) -> io::Result<(u16, String)> {
    let authorization = format!("authorization: Bearer {}:{}\r\n", key.id, key.secret);
    let headers = format!("{authorization}content-type: application/json\r\ncontent-length: {}\r\n", body.len());
    request(port, line, &headers, body)
}

fn request(port: u16, line: &str, headers: &str, body: &str) -> io::Result<(u16, String)> {
    let (status, body) = request_bytes(port, line, headers, body)?;
    Ok((status, String::from_utf8(body).map_err(io::Error::other)?))
}

fn request_bytes(port: u16, line: &str, headers: &str, body: &str) -> io::Result<(u16, Vec<u8>)> {
    let mut stream = connect(port)?;
    stream.write_all(format!("{line} HTTP/1.0\r\nhost: localhost\r\n{headers}\r\n{body}").as_bytes())?;
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply)?;

    let end = reply.windows(4).position(|bytes| bytes == b"\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((String::from_utf8_lossy(&reply[9..12]).parse().unwrap(), reply.split_off(end + 4)))
}

pub(super) fn get_bytes(port: u16, key: &Key, path: &str) -> io::Result<(u16, Vec<u8>)> {
    request_bytes(port, &format!("GET {path}"), &signed_headers(key, "GET", path), "")
}

pub(super) fn get_object(port: u16, key: &Key, path: &str) -> io::Result<(u16, String)> {
    get(port, path, &signed_headers(key, "GET", path))
}

pub(super) fn put_object(port: u16, key: &Key, path: &str, body: &str) -> io::Result<(u16, String)> {
    let headers = format!("{}content-length: {}\r\n", signed_headers(key, "PUT", path), body.len());
    request(port, &format!("PUT {path}"), &headers, body)
}

/// Signature version 4. The path must need no escapes.
fn signed_headers(key: &Key, method: &str, path: &str) -> String {
    const SIGNED: &str = "host;x-amz-content-sha256;x-amz-date";
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let sign = |key: Vec<u8>, text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
    };

    let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(['-', ':'], "");
    let scope = format!("{}/us-east-1/s3/aws4_request", &time[..8]);
    let headers = format!("x-amz-content-sha256:UNSIGNED-PAYLOAD\nx-amz-date:{time}\n");
    let request = format!("{method}\n{path}\n\nhost:localhost\n{headers}\n{SIGNED}\nUNSIGNED-PAYLOAD");
    let hash = hex(digest::digest(&digest::SHA256, request.as_bytes()).as_ref());

    let signing_key = scope.split('/').fold(format!("AWS4{}", key.secret).into_bytes(), sign);
    let signature = hex(&sign(signing_key, &format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{hash}")));
    let authorization =
        format!("AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={SIGNED}, Signature={signature}", key.id);
    format!("{}authorization: {authorization}\r\n", headers.replace('\n', "\r\n"))
}

/// A connection for partition 0 of the topic `t`, and for the group `g`. The inner results have Kafka's error codes.
pub(crate) struct Kafka(TcpStream);

/// An array of the one topic, with an array of the one partition. Responses repeat it.
const PARTITION: &[u8] = b"\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\0";
/// The same for the writers' topic.
const WRITERS_PARTITION: &[u8] = b"\0\0\0\x01\0\x01w\0\0\0\x01\0\0\0\0";
const GROUP: &[u8] = b"\0\x01g";
/// Each number takes two offsets, of which compaction keeps one. The offsets in this interface count numbers.
const WIDTH: usize = 2;

impl Kafka {
    pub(crate) fn log_in(port: u16, key: &Key) -> io::Result<Kafka> {
        let mut kafka = Kafka(connect(port)?);
        kafka.call(17, 1, b"\0\x05PLAIN")?;

        let token = format!("\0{}\0{}", key.id, key.secret);
        let mut response = kafka.call(36, 0, &[&(token.len() as u32).to_be_bytes(), token.as_bytes()].concat())?;
        outcome(&mut response).map_err(|code| io::Error::other(format!("SASL error {code}")))?;
        Ok(kafka)
    }

    /// OffsetFetch. A group without an offset begins at 0.
    pub(super) fn committed(&mut self) -> io::Result<Result<usize, i16>> {
        let mut response = self.call(9, 1, &[GROUP, PARTITION].concat())?.split_off(PARTITION.len());
        let offset = response.get_i64().max(0) as usize / WIDTH;
        let metadata = response.get_i16().max(0) as usize;
        response.advance(metadata);
        Ok(outcome(&mut response).map(|()| offset))
    }

    /// OffsetCommit, without a generation or a member.
    pub(crate) fn commit(&mut self, offset: usize) -> io::Result<Result<(), i16>> {
        let offset = offset * WIDTH;
        let body = [GROUP, b"\xff\xff\xff\xff\0\0", &[0xff; 8], PARTITION, &(offset as u64).to_be_bytes(), b"\0\0"];
        Ok(outcome(&mut self.call(8, 2, &body.concat())?.split_off(PARTITION.len())))
    }

    /// Appends one record to the writers' topic, and returns its offset.
    pub(super) fn produce(&mut self, value: Bytes) -> io::Result<Result<i64, i16>> {
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
        let batch = Batch::of_values(&[value], now_ms, None).unwrap();

        let mut body = Vec::new();
        // No transaction, all replicas, and a timeout.
        body.put_i16(-1);
        body.put_i16(-1);
        body.put_i32(PATIENCE.as_millis() as i32);
        body.put_slice(WRITERS_PARTITION);
        body.put_i32(batch.bytes().len() as i32);
        body.put_slice(batch.bytes());

        let mut response = self.call(0, 3, &body)?.split_off(WRITERS_PARTITION.len());
        Ok(outcome(&mut response).map(|()| response.get_i64()))
    }

    /// Returns the numbers in the records, up to the end of the log.
    pub(crate) fn fetch(&mut self, offset: usize) -> io::Result<Result<Vec<u64>, i16>> {
        Ok(self.fetch_with_offsets(offset)?.map(|all| all.into_iter().map(|(_, number)| number).collect()))
    }

    /// The offset after the first `count` numbers. A rollback makes the log skip offsets.
    pub(super) fn offset_after(&mut self, count: usize) -> Option<usize> {
        let mut numbers = self.fetch_with_offsets(0).ok()?.ok()?;
        numbers.dedup_by_key(|(offset, _)| *offset);
        Some(numbers.get(count - 1)?.0 + 1)
    }

    fn fetch_with_offsets(&mut self, offset: usize) -> io::Result<Result<Vec<(usize, u64)>, i16>> {
        let mut next = (offset * WIDTH) as i64;
        let mut numbers = Vec::new();
        loop {
            let mut batches = match self.fetch_batches(next)? {
                Ok(batches) if !batches.is_empty() => batches,
                end => return Ok(end.map(|_| numbers)),
            };

            while let Some(batch) = Batch::take(&mut batches).unwrap() {
                let records =
                    records::decode(&batch).unwrap().map(Result::unwrap).filter(|record| record.offset >= next);
                for record in records {
                    let number = str::from_utf8(&record.value.unwrap()).unwrap().parse().unwrap();
                    numbers.push((record.offset as usize / WIDTH, number));
                }
                next = batch.next_offset();
            }
        }
    }

    fn fetch_batches(&mut self, offset: i64) -> io::Result<Result<Bytes, i16>> {
        const MAX_BYTES: i32 = 1 << 20;
        let mut body = Vec::new();
        // No replica, no wait, and no minimum.
        [-1, 0, 0, MAX_BYTES].into_iter().for_each(|field| body.put_i32(field));
        body.put_u8(0);
        body.put_slice(PARTITION);
        body.put_i64(offset);
        body.put_i32(MAX_BYTES);

        let mut response = self.call(1, 4, &body)?.split_off(4 + PARTITION.len());
        if let Err(code) = outcome(&mut response) {
            return Ok(Err(code));
        }
        // Two offsets, no aborted transactions, and the length of the batches.
        Ok(Ok(response.split_off(24)))
    }

    pub(crate) fn call(&mut self, api: i16, version: i16, body: &[u8]) -> io::Result<Bytes> {
        let request = [&api.to_be_bytes()[..], &version.to_be_bytes(), b"\0\0\0\0\0\x04test", body].concat();
        self.0.write_all(&[&(request.len() as u32).to_be_bytes(), &request[..]].concat())?;

        let mut len = [0; 4];
        self.0.read_exact(&mut len)?;
        let mut response = vec![0; u32::from_be_bytes(len) as usize];
        self.0.read_exact(&mut response)?;
        // It begins with the correlation id.
        Ok(Bytes::from(response).split_off(4))
    }
}

fn outcome(response: &mut Bytes) -> Result<(), i16> {
    match response.get_i16() {
        0 => Ok(()),
        code => Err(code),
    }
}

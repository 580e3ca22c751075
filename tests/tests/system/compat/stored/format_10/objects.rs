//! S3 objects, which are the same in both clusters.
//!
//! With TLS, a gateway connects as each user by the real clock and network, which the fixture cannot replace. So the
//! gateway serves the cluster without TLS, at URLs that were presigned with a stored key, and the objects of `home`
//! are checked as files.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use weft_client::{Digest, XattrName};

use super::{Clusters, PLAIN};
use crate::compat::stored::archive::connect_options;

const HELLO_ETAG: &str = "b1946ac92492d2347c6235b4d2611184";
const MULTIPART_ETAG: &str = "c01088370fe2ae9e6b63ae1d8f6c49b2-2";

struct Response {
    head: String,
    body: String,
}

impl Response {
    fn status(&self) -> &str {
        self.head.split(' ').nth(1).unwrap()
    }

    fn header(&self, name: &str) -> &str {
        let value = self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        value.unwrap_or_else(|| panic!("no {name} in:\n{}", self.head))
    }

    fn etag(&self) -> &str {
        self.header("etag").trim_matches('"')
    }
}

/// Starts a gateway for one request.
async fn request(clusters: &Clusters, method: &str, url: &str, body: &str) -> Response {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let options = weft_s3::Options {
        buckets: "/".into(),
        domain: None,
        tls: None,
        upload_expiry: Duration::from_secs(3600),
        connect: connect_options(PLAIN),
    };

    let mut text = String::new();
    let exchange = async {
        let head = format!("host: {addr}\r\nconnection: close\r\ncontent-length: {}\r\n", body.len());
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(format!("{method} {url} HTTP/1.1\r\n{head}\r\n{body}").as_bytes()).await.unwrap();
        stream.read_to_string(&mut text).await.unwrap();
    };
    weft_s3::serve(clusters.plain.clone(), listener, options, exchange).await;

    let (head, body) = text.split_once("\r\n\r\n").expect("an HTTP response");
    Response { head: head.into(), body: body.into() }
}

async fn get(clusters: &Clusters, url_file: &str) -> Response {
    request(clusters, "GET", &clusters.stored.text(url_file), "").await
}

fn multipart_content() -> String {
    "a".repeat(5 << 20) + "tail\n"
}

pub(super) async fn assert_intact(clusters: &Clusters) {
    assert_served(clusters).await;
    assert_files(clusters).await;
}

async fn assert_served(clusters: &Clusters) {
    let hello = get(clusters, "urls/get-hello").await;
    assert_eq!(hello.body, "hello\n");
    assert_eq!(hello.etag(), HELLO_ETAG);
    assert_eq!(hello.header("content-type"), "text/plain");
    assert_eq!(hello.header("cache-control"), "max-age=60");
    assert_eq!(hello.header("x-amz-meta-colour"), "blue");

    let multipart = get(clusters, "urls/get-multipart").await;
    assert!(multipart.body == multipart_content(), "{}", multipart.head);
    assert_eq!(multipart.etag(), MULTIPART_ETAG);
    assert_eq!(multipart.header("x-amz-meta-parts"), "two");

    let part = get(clusters, "urls/get-part-2").await;
    assert_eq!(part.body, "tail\n");
    assert_eq!(part.header("x-amz-mp-parts-count"), "2");

    // The URL was signed for a PUT.
    assert_eq!(get(clusters, "urls/put-new").await.status(), "403");
}

async fn assert_files(clusters: &Clusters) {
    let fs = &clusters.home;
    let objects = [
        ("/lake/notes/hello.txt", "hello\n".to_string(), HELLO_ETAG, ("x-amz-meta-colour", "blue")),
        ("/lake/multipart", multipart_content(), MULTIPART_ETAG, ("x-amz-meta-parts", "two")),
    ];

    for (path, content, etag, (header, value)) in objects {
        assert!(fs.read(path).await.unwrap() == content, "{path} differs");

        let file = fs.locate(path).await.unwrap();
        let (sum, parts) = etag.split_once('-').unwrap_or((etag, "0"));
        let sum = u128::from_str_radix(sum, 16).unwrap().to_be_bytes();
        let digest = file.found.extension.as_ref().and_then(|extension| extension.digest);
        assert_eq!(digest, Some(Digest::Md5 { sum, parts: parts.parse().unwrap() }));

        let metadata = file.volume.get_xattr(fs.cred(), file.found.ino, XattrName::parse("user.s3").unwrap()).await;
        let metadata: serde_json::Value = serde_json::from_slice(&metadata.unwrap()).unwrap();
        assert_eq!(metadata["headers"][header], value);
    }
}

pub(super) async fn assert_usable(clusters: &Clusters) {
    let put = request(clusters, "PUT", &clusters.stored.text("urls/put-new"), "new\n").await;

    assert_eq!(put.etag(), "9cd599a3523898e6a12e13ec787da50a");
    assert_eq!(clusters.plain.read("/lake/notes/new.txt").await.unwrap(), "new\n");
}

//! The client side of a connection to a gateway, with the three requests that a producer needs.

use std::io;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, BufMut, Bytes};
use kafka_protocol::messages::ApiKey;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::Code;
use crate::batch::Batch;
use crate::connection::read_frame;
use crate::membership::Member;

/// A group's description holds its subscriptions and assignments.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

trait Stream: AsyncRead + AsyncWrite + Unpin + Send + Sync {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> Stream for T {}

/// A connection to a gateway. The inner result of a call is the gateway's answer.
pub(crate) struct Link(Box<dyn Stream>);

impl Link {
    pub(crate) async fn connect(gateway: &Member) -> io::Result<Link> {
        let stream = TcpStream::connect((gateway.host.as_str(), gateway.port)).await?;
        stream.set_nodelay(true)?;
        let Some(certificate) = &gateway.certificate else { return Ok(Link(Box::new(stream))) };

        let provider = weft_proto::trust::provider();
        let pinned = Pinned(BASE64_STANDARD.decode(certificate).map_err(io::Error::other)?, provider.clone());
        let builder =
            rustls::ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&rustls::version::TLS13]);
        let config = builder.map_err(io::Error::other)?.dangerous().with_custom_certificate_verifier(Arc::new(pinned));

        let name = ServerName::try_from(gateway.host.clone()).map_err(io::Error::other)?;
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config.with_no_client_auth()));
        Ok(Link(Box::new(connector.connect(name, stream).await?)))
    }

    pub(crate) async fn log_in(&mut self, key: &str, secret: &str) -> io::Result<Result<(), Code>> {
        self.call(ApiKey::SaslHandshake, 1, b"\0\x05PLAIN").await?;
        let token = format!("\0{key}\0{secret}");
        let body = [&(token.len() as u32).to_be_bytes(), token.as_bytes()].concat();
        Ok(outcome(self.call(ApiKey::SaslAuthenticate, 0, &body).await?.try_get_i16()?))
    }

    pub(crate) async fn produce(
        &mut self,
        topic: &str,
        partition: i32,
        batch: &Batch,
    ) -> io::Result<Result<i64, Code>> {
        // No transaction, acks=all, no timeout, and one topic with one partition.
        let mut body = b"\xff\xff\xff\xff\0\0\0\0\0\0\0\x01".to_vec();
        body.put_u16(topic.len() as u16);
        body.put_slice(topic.as_bytes());
        [1, partition, batch.bytes().len() as i32].into_iter().for_each(|field| body.put_i32(field));
        body.put_slice(batch.bytes());

        let response = self.call(ApiKey::Produce, 3, &body).await?;
        // The response repeats the two counts, the topic and the partition.
        let mut result = response.get(14 + topic.len()..).unwrap_or_default();
        Ok(outcome(result.try_get_i16()?).and(Ok(result.try_get_i64()?)))
    }

    pub(crate) async fn call(&mut self, key: ApiKey, version: i16, body: &[u8]) -> io::Result<Bytes> {
        let header = [&(key as i16).to_be_bytes()[..], &version.to_be_bytes(), b"\0\0\0\0\0\x04weft"].concat();
        self.0.write_all(&[&((header.len() + body.len()) as u32).to_be_bytes(), &header[..], body].concat()).await?;
        self.0.flush().await?;
        let len = self.0.read_u32().await? as usize;
        let mut response = read_frame(&mut self.0, len.min(MAX_RESPONSE_BYTES)).await?;
        let _correlation_id = response.try_get_i32()?;
        Ok(response)
    }
}

pub(crate) fn outcome(code: i16) -> Result<(), Code> {
    Code::try_from_code(code).map_or(Ok(()), Err)
}

/// Accepts the one certificate that the gateway has stored in the cluster.
#[derive(Debug)]
struct Pinned(Vec<u8>, Arc<CryptoProvider>);

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if **presented == self.0 {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.1.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.1.signature_verification_algorithms.supported_schemes()
    }
}

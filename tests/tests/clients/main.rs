//! Runs the pytest suites of the gateways, the console and the Python package, each against a real cluster.

mod browser;
mod hub;
mod iceberg;
mod kafka;
mod mlflow;
mod python;
mod s3;
mod unattended;

//! A door for tests that feed bytes to what takes the kernel's requests apart. Not part of the interface; see
//! `weft_core::fuzzing`.

use std::fs::File;
use std::sync::Arc;

use tokio::runtime::Handle;

use super::calls::Calls;
use super::fields::Header;
use super::serve;
use crate::request::Handler;

/// Serves bytes as if the kernel had sent them; answers go to `device`. False if they are no request.
pub fn serve(request: &[u8], device: &Arc<File>, handler: &Arc<dyn Handler>, runtime: &Handle) -> bool {
    let Ok((header, fields)) = Header::parse(request) else { return false };
    let calls = Calls::new(runtime.clone());
    // Of kernels that offer everything, and of those that offer nothing.
    let offered = if header.unique % 2 == 0 { u64::MAX } else { 0 };
    serve::serve(header, fields, offered, &calls.begin(header.call(), device), handler);
    true
}

//! Only the manifest matters: it selects features of other crates.

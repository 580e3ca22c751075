//! Fuzzes the filters and sort orders of MLflow's searches.

use weft_dataops::tracking::Order;
use weft_dataops::tracking::filter::{EXPERIMENTS, Filter, LOGGED_MODELS, REGISTERED_MODELS, RUNS, VERSIONS};
use weft_dataops::{Error, Result};

use super::alloc_limit::with_alloc_limit;

/// An error blames the request, surrounding space means nothing, and two filters can be joined by `AND`.
pub fn body(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let padded = format!(" {text}\n");
    let order = accepted(with_alloc_limit(text.len(), || text.parse::<Order>()));
    assert_eq!(accepted(padded.parse()), order);

    for schema in [RUNS, EXPERIMENTS, LOGGED_MODELS, REGISTERED_MODELS, VERSIONS] {
        let filter = accepted(with_alloc_limit(text.len(), || Filter::parse(&text, &schema)));

        // Twice such a text stays within the limits on bytes and comparisons.
        if text.len() < 400 {
            assert_eq!(accepted(Filter::parse(&padded, &schema)), filter);

            // As in MLflow, a quote after a backslash ends a string only if no other follows.
            if filter.is_some_and(|filter| filter != Filter::default()) && !text.contains('\\') {
                assert!(Filter::parse(&format!("{text} AND {text}"), &schema).is_ok());
            }
        }
    }
}

fn accepted<T>(parsed: Result<T>) -> Option<T> {
    parsed.inspect_err(|error| assert!(matches!(error, Error::Invalid(why) if !why.is_empty()), "{error:?}")).ok()
}

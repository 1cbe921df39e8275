//! Tells work to stop if one of its locks is lost.

use std::sync::Arc;

use super::stop::Stop;
use crate::lock::guard::Guard;

pub(super) fn watch(guards: &[Arc<Guard>], stop: &Stop) {
    for guard in guards {
        let stop = stop.clone();
        guard.status().on_loss(move || {
            stop.request();
        });
    }
}

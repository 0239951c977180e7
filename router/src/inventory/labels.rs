//! Stores equal sets of labels once. The pods of a workload have the same.

use std::collections::HashSet;
use std::sync::Arc;

use policy::Labels;

use crate::shared::Shared;

/// The sets in use. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct LabelSets(Shared<HashSet<Arc<Labels>>>);

impl LabelSets {
    /// Replaces labels by an equal set that is stored already.
    pub(super) fn share(&self, labels: &mut Arc<Labels>) {
        let mut all = self.0.lock();
        if let Some(known) = all.get(labels) {
            *labels = Arc::clone(known);
            return;
        }
        if all.len() == all.capacity() {
            all.retain(|labels| Arc::strong_count(labels) > 1);
            let used = all.len();
            all.reserve(used);
        }
        all.insert(Arc::clone(labels));
    }
}

//! Pages of lists that are ordered by name. A token names the last item of its page, so any node can continue.

use std::ops::Bound;

use sandkeeper_statemachine::Label;

use super::Fields;

/// The default and the largest number of items in a page.
#[derive(Clone, Copy)]
pub(super) struct PageSizes {
    pub(super) default: u32,
    pub(super) max: u32,
}

impl PageSizes {
    /// Decodes the field `page_size`.
    pub(super) fn choose(self, fields: &mut Fields, size: u32) -> usize {
        fields.require(size <= self.max, "page_size", format!("must be at most {}, is {size}", self.max));
        (if size == 0 { self.default } else { size }) as usize
    }
}

/// The part of a list request that volumes, snapshots and templates have in common. `Key` is a position in the list.
pub(super) struct Paging<Key> {
    pub(super) namespace: Option<Label>,
    pub(super) after: Option<Key>,
    pub(super) size: usize,
}

impl<Key: Ord + Clone> Paging<Key> {
    pub(super) fn decode(
        fields: &mut Fields,
        namespace: &str,
        size: usize,
        token: &str,
        parse: fn(&str) -> Option<Key>,
    ) -> Self {
        let after = parse(token);
        fields.require(
            token.is_empty() || after.is_some(),
            "page_token",
            "is not a token returned by a list call",
        );
        Self { namespace: fields.optional("namespace", namespace), after, size }
    }

    /// Where the page starts. `key` builds the first key that has a namespace and a name.
    pub(super) fn start(&self, key: impl FnOnce(Label, Label) -> Key) -> Bound<Key> {
        // "0" sorts before every other label.
        let first =
            self.namespace.clone().zip("0".parse().ok()).map(|(namespace, name)| key(namespace, name));
        match (self.after.clone(), first) {
            (Some(after), first) if first.as_ref().is_none_or(|first| *first <= after) => {
                Bound::Excluded(after)
            }
            (_, first) => first.map_or(Bound::Unbounded, Bound::Included),
        }
    }

    pub(super) fn includes(&self, namespace: &Label) -> bool {
        self.namespace.as_ref().is_none_or(|wanted| wanted == namespace)
    }

    /// The first items, and the token of the next page if there are more.
    pub(super) fn cut<T>(
        &self,
        mut items: impl Iterator<Item = T>,
        token: impl FnOnce(&T) -> String,
    ) -> (Vec<T>, String) {
        let page: Vec<T> = items.by_ref().take(self.size).collect();
        let more = page.len() == self.size && items.next().is_some();
        let token = page.last().filter(|_| more).map(token).unwrap_or_default();
        (page, token)
    }
}

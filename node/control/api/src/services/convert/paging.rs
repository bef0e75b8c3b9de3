//! Pages of lists that are ordered by name. A token names the last item of its page, so any node can continue.

use std::ops::Bound;

use sandkeeper_statemachine::Label;

use super::Fields;

/// The default number of sandboxes, volumes or volume snapshots in a page.
pub(super) const DEFAULT_PAGE_SIZE: u32 = 500;
/// The most items that a filter examines for one page.
const MAX_EXAMINED: usize = 16_384;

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

/// One page of a list.
#[derive(Debug, PartialEq)]
pub(crate) struct Page<T> {
    pub items: Vec<T>,
    /// Empty on the last page.
    pub next_token: String,
}

impl<T> Page<T> {
    pub(crate) fn map<U>(self, convert: impl FnMut(T) -> U) -> Page<U> {
        Page { items: self.items.into_iter().map(convert).collect(), next_token: self.next_token }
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
    ) -> Page<T> {
        let page: Vec<T> = items.by_ref().take(self.size).collect();
        let more = page.len() == self.size && items.next().is_some();
        let next_token = page.last().filter(|_| more).map_or_default(token);
        Page { items: page, next_token }
    }

    /// Like [`Self::cut`], for the wanted items. A page also ends after [`MAX_EXAMINED`] items, so it may be short or empty.
    pub(super) fn scan<T: Copy>(
        &self,
        mut items: impl Iterator<Item = T>,
        is_wanted: impl Fn(&T) -> bool,
        token: impl Fn(&T) -> String,
    ) -> Page<T> {
        let mut last = None;
        let examined = items.by_ref().take(MAX_EXAMINED).inspect(|item| last = Some(*item));
        let mut page = self.cut(examined.filter(is_wanted), &token);
        // If the limit has ended the page, the next one begins after the last item that was examined.
        if let Some(last) = last
            && page.next_token.is_empty()
            && items.next().is_some()
        {
            page.next_token = token(&last);
        }
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rare_filter_examines_a_bounded_number_of_items_for_each_page() {
        let paging = Paging::<usize> { namespace: None, after: None, size: 2 };
        let end = 2 * MAX_EXAMINED + 10;
        let page =
            |first: usize| paging.scan(first..end, |item| [3, end - 1].contains(item), usize::to_string);
        assert_eq!(page(0), Page { items: vec![3], next_token: (MAX_EXAMINED - 1).to_string() });
        assert_eq!(
            page(MAX_EXAMINED),
            Page { items: vec![], next_token: (2 * MAX_EXAMINED - 1).to_string() }
        );
        assert_eq!(page(2 * MAX_EXAMINED), Page { items: vec![end - 1], next_token: String::new() });
    }
}

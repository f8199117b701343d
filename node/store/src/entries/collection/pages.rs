//! The pages of a large collection, in a B-tree that counts their elements.
//!
//! Finding a page by its contents or by the index of an element takes logarithmic time. Branches are shared and copied
//! on write, so a clone takes constant time: replies, snapshots and the undo log of a script keep a clone while the
//! collection continues changing.

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;

use super::elements::{Edit, Element, Elements, pack};
use crate::entries::allocation::{allocated_size, page_usage::PageUsage};

/// A page with more bytes is split. Each lookup searches one, and each change copies one.
pub(super) const MAX_PAGE: usize = 1 << 10;
/// A page with fewer bytes is merged with a neighbour.
const MIN_PAGE: usize = MAX_PAGE / 4;
/// A branch with this many children is split. The limit is low in tests, so that their trees are deep.
const MAX_CHILDREN: usize = if cfg!(test) { 4 } else { 32 };
/// Accounted bytes of a page besides its elements: its node, with a share of the branch's spare capacity.
const PAGE_OVERHEAD: usize = 2 * size_of::<Node>();

#[derive(Clone, Debug, Default)]
pub(super) struct Page {
    /// The lowest hash that belongs in this page. Used only in the index by name.
    pub(super) first_hash: u64,
    pub(super) length: u32,
    pub(super) elements: Bytes,
}

impl Page {
    pub(super) fn new<'a>(first_hash: u64, elements: impl Iterator<Item = Element<'a>>) -> Self {
        let mut length = 0;
        let packed = pack(elements.inspect(|_| length += 1).map(Edit::Put));
        Self { first_hash, length, elements: packed.into_boxed_slice().into() }
    }

    pub(super) fn iter(&self) -> Elements<'_> {
        Elements::new(&self.elements)
    }

    /// Returns the elements with `element` in the place of the bytes in `replaced`, if they are too long for one page.
    pub(super) fn overflow<'a>(&'a self, replaced: Range<usize>, element: Element<'a>) -> Option<Vec<Element<'a>>> {
        let [before, after] = [&self.elements[..replaced.start], &self.elements[replaced.end..]];
        (before.len() + element.size() + after.len() > MAX_PAGE)
            .then(|| Elements::new(before).chain([element]).chain(Elements::new(after)).collect())
    }

    /// Distributes the [overflow](Self::overflow) over pages. Its elements are sorted by keys, and equal keys stay
    /// together. An element that is longer than a page gets its own, so that no change of another one copies it.
    pub(super) fn cut(&self, sorted: &[(u64, Element<'_>)]) -> Vec<Self> {
        let is_long = |(_, element): &(u64, Element<'_>)| element.size() > MAX_PAGE;
        let middle = if sorted.iter().any(is_long) { 0 } else { sorted[sorted.len() / 2].0 };
        let parts =
            sorted.chunk_by(|a, b| a.0 == b.0 || (a.0 < middle) == (b.0 < middle) && !is_long(a) && !is_long(b));
        let to_page = |(number, part): (usize, &[(u64, Element<'_>)])| {
            let first_hash = if number == 0 { self.first_hash } else { part[0].0 };
            match part {
                [(_, only)] if self.length == 1 && self.elements.as_ptr_range().contains(&only.name.as_ptr()) => {
                    Self { first_hash, ..self.clone() }
                }
                _ => Self::new(first_hash, part.iter().map(|(_, element)| *element)),
            }
        };
        parts.enumerate().map(to_page).collect()
    }

    fn bytes(&self) -> usize {
        PAGE_OVERHEAD + allocated_size(self.elements.len()) as usize
    }
}

/// Sums over some pages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) pages: u32,
    pub(super) elements: u32,
    /// Bytes of the packed elements.
    pub(super) size: u32,
}

impl Counts {
    fn plus(self, node: &Node) -> Self {
        let more = node.counts();
        Self { pages: self.pages + more.pages, elements: self.elements + more.elements, size: self.size + more.size }
    }
}

/// A size that is summed over elements. Branches cache each sum until they change.
#[derive(Clone, Copy)]
pub(crate) enum Measure {
    PackedNames,
    EncodedNames,
    EncodedValues,
    Resp2Scores,
    Resp3Scores,
}

#[derive(Clone, Debug)]
struct Children {
    nodes: Vec<Node>,
    /// By [`Measure`].
    sums: [OnceLock<u32>; 5],
}

impl Children {
    fn for_change(&mut self) -> &mut Vec<Node> {
        self.sums = Default::default();
        &mut self.nodes
    }
}

#[derive(Clone, Debug)]
enum Node {
    Leaf(Page),
    /// Has at least one child.
    Branch {
        counts: Counts,
        children: Arc<Children>,
    },
}

impl Node {
    fn branch(nodes: Vec<Self>) -> Self {
        let counts = nodes.iter().fold(Counts::default(), Counts::plus);
        Self::Branch { counts, children: Arc::new(Children { nodes, sums: Default::default() }) }
    }

    fn sum(&self, measure: Measure, size: &impl Fn(Element<'_>) -> usize) -> u32 {
        match self {
            Self::Leaf(page) => page.iter().map(size).sum::<usize>() as u32,
            Self::Branch { children, .. } => *children.sums[measure as usize]
                .get_or_init(|| children.nodes.iter().map(|child| child.sum(measure, size)).sum()),
        }
    }

    fn counts(&self) -> Counts {
        match self {
            Self::Leaf(page) => Counts { pages: 1, elements: page.length, size: page.elements.len() as u32 },
            Self::Branch { counts, .. } => *counts,
        }
    }

    fn first_page(&self) -> &Page {
        match self {
            Self::Leaf(page) => page,
            Self::Branch { children, .. } => children.nodes[0].first_page(),
        }
    }

    /// Returns a subtree with only the elements at these indexes. The range must not be empty.
    fn slice(&self, places: Range<usize>) -> Self {
        let children = match self {
            _ if places.len() == self.counts().elements as usize => return self.clone(),
            Self::Leaf(page) => return Self::Leaf(Page::new(0, page.iter().take(places.end).skip(places.start))),
            Self::Branch { children, .. } => &children.nodes,
        };
        let mut kept = Vec::new();
        let mut start = 0;
        for child in children {
            let end = start + child.counts().elements as usize;
            if places.start < end && start < places.end {
                kept.push(child.slice(places.start.saturating_sub(start)..places.end.min(end) - start));
            }
            start = end;
        }
        Self::branch(kept)
    }

    /// Visits the pages from number `first` on, until the step is over. Returns the number of the next page.
    fn defragment(&mut self, first: u32, usage: &mut PageUsage) -> u32 {
        let pages = self.counts().pages;
        let children = match self {
            Self::Leaf(page) => {
                usage.visit_bytes(&mut page.elements);
                return pages;
            }
            Self::Branch { children, .. } => Arc::get_mut(children).map(|children| &mut children.nodes),
        };
        // A branch that a reply or a snapshot shares stays where it is.
        let Some(children) = children else { return pages };
        if first == 0 {
            usage.visit_vec(children);
        }
        let mut start = 0;
        for child in children {
            let end = start + child.counts().pages;
            if first < end {
                let next = start + child.defragment(first.saturating_sub(start), usage);
                if usage.is_step_over() {
                    return next;
                }
            }
            start = end;
        }
        pages
    }

    /// Changes the page with this number. Returns what the parent has to do about this node.
    fn change(&mut self, mut number: u32, change: impl FnOnce(&mut Page) -> Fate) -> Fate {
        let (counts, children) = match self {
            Self::Leaf(page) => return change(page),
            Self::Branch { counts, children } => (counts, Arc::make_mut(children).for_change()),
        };
        let mut at = 0;
        while number >= children[at].counts().pages {
            number -= children[at].counts().pages;
            at += 1;
        }
        match children[at].change(number, change) {
            Fate::Stays => {}
            Fate::IsRemoved => drop(children.remove(at)),
            Fate::IsFollowedBy(sibling) => children.insert(at + 1, sibling),
        }
        let fate = match children.len() {
            0 => Fate::IsRemoved,
            1..MAX_CHILDREN => Fate::Stays,
            _ => Fate::IsFollowedBy(Self::branch(children.split_off(MAX_CHILDREN / 2))),
        };
        *counts = children.iter().fold(Counts::default(), Counts::plus);
        fate
    }
}

/// The effect of a change on a node, which its parent must apply: keep it, remove it, or insert a sibling after a
/// split.
enum Fate {
    Stays,
    IsRemoved,
    IsFollowedBy(Node),
}

/// A page, with the totals of the pages before it.
#[derive(Clone, Copy)]
pub(super) struct Found<'a> {
    pub(super) page: &'a Page,
    pub(super) before: Counts,
}

/// A sequence of at least one page. A page can be empty only if it is the only one.
#[derive(Clone, Debug)]
pub(super) struct PageTree {
    root: Node,
    /// Accounted bytes.
    bytes: usize,
}

impl Default for PageTree {
    fn default() -> Self {
        Self::new(Page::default())
    }
}

impl PageTree {
    pub(super) fn new(page: Page) -> Self {
        Self { bytes: page.bytes(), root: Node::Leaf(page) }
    }

    pub(super) fn of_pages(pages: Vec<Page>) -> Self {
        let bytes = pages.iter().map(Page::bytes).sum();
        let mut level: Vec<_> = pages.into_iter().map(Node::Leaf).collect();
        while level.len() > 1 {
            let branches = level.len().div_ceil(MAX_CHILDREN / 2);
            let mut children = level.into_iter();
            level = (0..branches).map(|_| Node::branch(children.by_ref().take(MAX_CHILDREN / 2).collect())).collect();
        }
        level.pop().map_or_else(Self::default, |root| Self { root, bytes })
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn counts(&self) -> Counts {
        self.root.counts()
    }

    /// Visits the pages from number `first` on. Returns the next number if the step ends before the last page.
    pub(super) fn defragment(&mut self, first: u32, usage: &mut PageUsage) -> Option<u32> {
        let pages = self.counts().pages;
        (first < pages).then(|| self.root.defragment(first, usage)).filter(|next| *next < pages)
    }

    /// Sums `size` over all elements, and visits only the branches that have changed since the last call. So each
    /// measure must always come with the same function.
    pub(super) fn sum(&self, measure: Measure, size: impl Fn(Element<'_>) -> usize) -> usize {
        self.root.sum(measure, &size) as usize
    }

    /// The number of elements.
    pub(super) fn len(&self) -> usize {
        self.counts().elements as usize
    }

    /// Returns a read-only tree of the elements at these indexes. It shares their pages, and keeps no others in memory.
    pub(super) fn slice(&self, places: Range<usize>) -> Self {
        if places.is_empty() { Self::default() } else { Self { root: self.root.slice(places), bytes: 0 } }
    }

    /// Returns the last page that `starts_before` accepts, or else the first page. The accepted pages must form a
    /// prefix.
    pub(super) fn search(&self, starts_before: impl Fn(&Page) -> bool) -> Found<'_> {
        self.descend(|children, _| children[1..].partition_point(|child| starts_before(child.first_page())))
    }

    /// Returns the page with the element at this index, or the last page if the index is beyond the end.
    fn with_place(&self, place: usize) -> Found<'_> {
        self.skip_while(|skipped| skipped.elements as usize <= place)
    }

    /// The pages from this number on.
    pub(super) fn from(&self, number: u32) -> impl Iterator<Item = &Page> {
        (number..self.counts().pages).map(|number| self.page(number))
    }

    /// Iterates over the elements from this index on.
    pub(super) fn elements_from(&self, place: usize) -> impl Iterator<Item = Element<'_>> {
        let Found { page, before } = self.with_place(place);
        page.iter().skip(place - before.elements as usize).chain(self.from(before.pages + 1).flat_map(Page::iter))
    }

    pub(super) fn page(&self, number: u32) -> &Page {
        self.skip_while(|skipped| skipped.pages <= number).page
    }

    fn skip_while(&self, may_skip: impl Fn(Counts) -> bool) -> Found<'_> {
        self.descend(|children, mut skipped| {
            let is_needed = |child| {
                skipped = skipped.plus(child);
                !may_skip(skipped)
            };
            children.iter().position(is_needed).unwrap_or(children.len() - 1)
        })
    }

    fn descend(&self, choose_child: impl Fn(&[Node], Counts) -> usize) -> Found<'_> {
        let mut node = &self.root;
        let mut before = Counts::default();
        loop {
            match node {
                Node::Leaf(page) => return Found { page, before },
                Node::Branch { children, .. } => {
                    let children = &children.nodes;
                    let at = choose_child(children, before);
                    before = children[..at].iter().fold(before, Counts::plus);
                    node = &children[at];
                }
            }
        }
    }

    pub(super) fn replace(&mut self, number: u32, new: Page) {
        let mut bytes = self.bytes + new.bytes();
        self.change(number, |page| {
            bytes -= page.bytes();
            *page = new;
            Fate::Stays
        });
        self.bytes = bytes;
    }

    /// Replaces a page by one or more.
    pub(super) fn split(&mut self, number: u32, mut pages: Vec<Page>) {
        for next in pages.drain(1..).rev() {
            self.bytes += next.bytes();
            self.change(number, |_| Fate::IsFollowedBy(Node::Leaf(next)));
        }
        self.replace(number, pages.swap_remove(0));
    }

    /// Replaces a page by a shorter one, and merges the result with a neighbour if both are short.
    pub(super) fn shrink(&mut self, number: u32, new: Page) {
        let size = new.elements.len();
        self.replace(number, new);
        let pages = self.counts().pages;
        if size >= MIN_PAGE || pages == 1 {
            return;
        }
        let number = number.min(pages - 2);
        let first = self.page(number);
        let second = self.page(number + 1);
        let elements = match (first.elements.len(), second.elements.len()) {
            (0, _) => second.elements.clone(),
            (_, 0) => first.elements.clone(),
            (a, b) if a + b <= MAX_PAGE - MIN_PAGE => [&first.elements[..], &second.elements].concat().into(),
            _ => return,
        };
        let joined = Page { first_hash: first.first_hash, length: first.length + second.length, elements };
        self.bytes -= second.bytes();
        self.change(number + 1, |_| Fate::IsRemoved);
        self.replace(number, joined);
    }

    fn change(&mut self, number: u32, change: impl FnOnce(&mut Page) -> Fate) {
        if let Fate::IsFollowedBy(sibling) = self.root.change(number, change) {
            self.root = Node::branch(vec![self.root.clone(), sibling]);
        }
        while let Node::Branch { children, .. } = &self.root
            && let [only] = &children.nodes[..]
        {
            self.root = only.clone();
        }
    }
}

/// Unused pages, to be freed in steps.
#[derive(Default)]
pub(in crate::entries) struct DiscardedPages(Vec<Node>);

impl DiscardedPages {
    pub(super) fn add(&mut self, tree: PageTree) {
        self.0.push(tree.root);
    }

    /// Frees about this many pages. Returns false once all are freed.
    pub(in crate::entries) fn free(&mut self, pages: usize) -> bool {
        for _ in 0..pages {
            match self.0.pop() {
                Some(Node::Branch { children, .. }) => {
                    self.0.extend(Arc::into_inner(children).into_iter().flat_map(|children| children.nodes))
                }
                Some(Node::Leaf(_)) => {}
                None => break,
            }
        }
        !self.0.is_empty()
    }
}

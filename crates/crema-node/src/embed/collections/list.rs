//! Lists.

use super::*;

handle! {
    /// Elements in a sequence. The front is the left end in Redis.
    ///
    /// A popped element exists only in your program. It is lost if the program dies. A pop that does not wait can also lose
    /// it with [`CacheError::OutcomeUnknown`], or if you drop its future.
    ///
    /// For jobs that must not be lost, use a [`Stream`](crate::Stream).
    List, list, "llen"
}

impl<T: Element> List<T> {
    /// Adds a first element. Returns the new length.
    pub async fn push_front(&self, element: &(impl AsElement<T> + ?Sized)) -> Result<usize> {
        self.0.call("lpush", &[&encode(element)?]).await?.integer()
    }

    /// Adds a last element. Returns the new length.
    pub async fn push_back(&self, element: &(impl AsElement<T> + ?Sized)) -> Result<usize> {
        self.0.call("rpush", &[&encode(element)?]).await?.integer()
    }

    /// Removes and returns the first element.
    pub async fn pop_front(&self) -> Result<Option<T>> {
        self.0.call("lpop", &[]).await?.unless_nil(Answer::element)
    }

    /// Removes and returns the last element.
    pub async fn pop_back(&self) -> Result<Option<T>> {
        self.0.call("rpop", &[]).await?.unless_nil(Answer::element)
    }

    /// Like [`List::pop_front`], but waits up to `timeout` for an element. Callers on all nodes are served in the order of
    /// their arrival.
    ///
    /// If you drop the future, for example in `tokio::select!`, its element goes back to the list. If this node dies or is
    /// cut off just after the call, the element can go back, too, and is then delivered twice. A remote handle that loses its node
    /// while it waits gets [`OutcomeUnknown`](crate::CacheError::OutcomeUnknown).
    pub async fn wait_pop_front(&self, timeout: Duration) -> Result<Option<T>> {
        self.0.wait_to_pop("blpop", timeout).await?.map(|[_key, element]| element.element()).transpose()
    }

    /// Like [`List::wait_pop_front`], for the last element.
    pub async fn wait_pop_back(&self, timeout: Duration) -> Result<Option<T>> {
        self.0.wait_to_pop("brpop", timeout).await?.map(|[_key, element]| element.element()).transpose()
    }

    /// Returns the elements from `first` to `last`, both included. The front is 0, and the back is -1.
    pub async fn range(&self, first: i64, last: i64) -> Result<Vec<T>> {
        self.0.call("lrange", &[&text(first), &text(last)]).await?.each(Answer::element)
    }

    /// Keeps only the elements that [`List::range`] returns.
    pub async fn trim(&self, first: i64, last: i64) -> Result<()> {
        self.0.call("ltrim", &[&text(first), &text(last)]).await.map(drop)
    }
}

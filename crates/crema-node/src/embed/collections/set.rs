//! Sets.

use super::*;

handle! {
    /// Different members without an order.
    Set, set, "scard"
}

impl<T: Element> Set<T> {
    /// Adds a member. Returns whether it is new.
    pub async fn insert(&self, member: &(impl AsElement<T> + ?Sized)) -> Result<bool> {
        Ok(self.0.call("sadd", &[&encode(member)?]).await?.is_one())
    }

    /// Removes a member. Returns whether it existed.
    pub async fn remove(&self, member: &(impl AsElement<T> + ?Sized)) -> Result<bool> {
        Ok(self.0.call("srem", &[&encode(member)?]).await?.is_one())
    }

    /// Whether the set has this member.
    pub async fn contains(&self, member: &(impl AsElement<T> + ?Sized)) -> Result<bool> {
        Ok(self.0.call("sismember", &[&encode(member)?]).await?.is_one())
    }

    /// Removes and returns a random member.
    pub async fn pop(&self) -> Result<Option<T>> {
        self.0.call("spop", &[]).await?.unless_nil(Answer::element)
    }

    /// Returns all members. They must fit into the memory of clients: otherwise use [`Set::scan`].
    pub async fn members(&self) -> Result<Vec<T>> {
        self.0.call("smembers", &[]).await?.each(Answer::element)
    }

    /// Returns a page of members, and the cursor of the next page if there is one. The first cursor is 0.
    pub async fn scan(&self, cursor: u64) -> Result<(Vec<T>, Option<u64>)> {
        let (members, next) = self.0.scan("sscan", cursor).await?;
        Ok((members.each(Answer::element)?, next))
    }
}

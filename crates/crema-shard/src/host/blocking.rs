//! Connects the waits of blocking commands to the gateway. See [`crate::gateway::waits`].

use super::Host;
use crate::input::ClientRequest;
use crema_core::Now;
use crema_core::command::blocking::Block;

impl Host {
    pub(super) fn submit_write(&mut self, request: ClientRequest, now: Now) {
        let Some(block) = Block::of_request(&request.ops) else {
            return self.gateway.submit(request, &mut self.out.completions);
        };
        self.waits.begin(&request, block, now.mono, &mut self.out);
        self.send_for_waits();
    }

    /// Call this at once, so that later commands of clients follow these requests. Returns whether there were any.
    pub(super) fn send_for_waits(&mut self) -> bool {
        let mut any = false;
        for request in self.waits.take_requests() {
            self.gateway.submit(request, &mut self.out.completions);
            any = true;
        }
        any
    }
}

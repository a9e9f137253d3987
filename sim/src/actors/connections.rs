//! What the network does for nodes that run a driver: it carries their greetings, and reports lost connections.

use crate::{
    check::violation::Verdict,
    cluster::op::What,
    engine::world::{Event, World, id_of},
};

impl World {
    pub(crate) fn send_greeting(&mut self, from: usize, to: usize, nth: u32) {
        for at in self.network.arrivals(self.now, from, to, &self.plan) {
            self.queue.push(at, Event::Greeting { from, to, nth });
        }
    }

    pub(crate) fn deliver_greeting(&mut self, from: usize, to: usize, nth: u32) -> Verdict {
        if self.network.is_cut(from, to) {
            return Ok(());
        }
        if to < self.hosts.len() && self.is_running(to) {
            let ago = self.cluster.greeting_ago(from, to, nth);
            return self.act(to, What::Greet { from, ago });
        }

        // A host that is up refuses the connection. One that is down says nothing.
        if self.driver_rng.chance(0.5) {
            self.report_to(from, to, What::Refused { peer: id_of(to) });
        }
        Ok(())
    }

    /// Tells most peers that their connections to a process that has ended are lost.
    pub(crate) fn close_connections(&mut self, slot: usize) {
        for peer in (0..self.hosts.len()).filter(|peer| *peer != slot) {
            if self.driver_rng.chance(0.7) {
                self.report_to(peer, slot, What::Unreachable { peer: id_of(slot) });
            }
        }
    }

    fn report_to(&mut self, slot: usize, about: usize, what: What) {
        if !self.network.is_cut(about, slot) {
            let delay = self.plan.delay_min;
            self.push(delay, Event::Ask { slot, life: self.life(slot), what });
        }
    }
}

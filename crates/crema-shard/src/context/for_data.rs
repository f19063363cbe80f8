//! What backups and long reads use of a node. They take data out of replicas, and neither route nor propose.

use super::{Context, control_to_all};
use crate::cluster::table::MetaState;
use crate::config::HostConfig;
use crate::effect::Effects;
use crate::links::Links;
use crate::message::Control;
use crate::replicas::Replicas;
use std::sync::Arc;

/// The fields are those of [`Context`].
pub(crate) struct DataContext<'a> {
    pub(crate) config: &'a HostConfig,
    pub(crate) state: &'a Option<Arc<MetaState>>,
    pub(crate) share: u8,
    pub(crate) replicas: &'a mut Replicas,
    pub(crate) links: &'a mut Links,
    pub(crate) out: &'a mut Effects,
}

impl<'a> DataContext<'a> {
    pub(super) fn new(Context { config, state, share, replicas, links, out, .. }: &'a mut Context) -> Self {
        DataContext { config, state, share: *share, replicas, links, out }
    }

    pub(crate) fn control_to_all(&mut self, message: &Control) {
        control_to_all(self.links, message, self.out);
    }
}

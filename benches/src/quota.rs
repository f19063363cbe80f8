//! Gives processes a part of a processor, with a control group of version 1 or 2.

use crema_tests::process::{Context, Failure, Result};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

const MOUNT: &str = "/sys/fs/cgroup";
/// The least quota that Linux allows. It gives the shortest pauses.
const QUOTA_US: u32 = 1_000;

/// Where this system has its controller for processors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Controller {
    V1(PathBuf),
    V2(PathBuf),
}

impl Controller {
    pub(crate) fn find() -> Result<Controller> {
        Controller::below(Path::new(MOUNT))
    }

    fn below(mount: &Path) -> Result<Controller> {
        let enabled = std::fs::read_to_string(mount.join("cgroup.subtree_control")).unwrap_or_default();
        if enabled.split_whitespace().any(|name| name == "cpu") {
            Ok(Controller::V2(mount.to_owned()))
        } else if mount.join("cpu/cpu.cfs_quota_us").exists() {
            Ok(Controller::V1(mount.join("cpu")))
        } else {
            let mount = mount.display();
            Err(Failure::new(format!(
                "quotas need the controller `cpu` of Linux: with cgroup v2, write +cpu to {mount}/cgroup.subtree_control"
            )))
        }
    }

    /// The files that set a quota of so many microseconds in each period, with their contents. `None` removes it.
    fn settings(&self, quota_and_period: Option<(u32, u32)>) -> Vec<(&'static str, String)> {
        match (self, quota_and_period) {
            (Controller::V1(_), Some((quota, period))) => {
                vec![("cpu.cfs_period_us", period.to_string()), ("cpu.cfs_quota_us", quota.to_string())]
            }
            (Controller::V1(_), None) => vec![("cpu.cfs_quota_us", "-1".to_owned())],
            (Controller::V2(_), Some((quota, period))) => vec![("cpu.max", format!("{quota} {period}"))],
            (Controller::V2(_), None) => vec![("cpu.max", "max".to_owned())],
        }
    }
}

/// Some processes that share one quota. Drop it after they have ended.
#[derive(Debug)]
pub(crate) struct Machine {
    controller: Controller,
    path: PathBuf,
}

impl Machine {
    pub(crate) fn of(controller: &Controller, pids: &[u32]) -> Result<Machine> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let (Controller::V1(root) | Controller::V2(root)) = controller;
        let path = root.join(format!("crema-benches-{}-{}", std::process::id(), NEXT.fetch_add(1, Relaxed)));
        std::fs::create_dir(&path).context(format!("this benchmark needs root, to create {}", path.display()))?;
        let machine = Machine { controller: controller.clone(), path };
        pids.iter().try_for_each(|pid| machine.write("cgroup.procs", &pid.to_string()))?;
        Ok(machine)
    }

    /// With the shortest pauses. `None` removes the quota.
    pub(crate) fn limit(&self, cores: Option<f64>) -> Result<()> {
        self.set(cores.map(|cores| (QUOTA_US, (f64::from(QUOTA_US) / cores).round() as u32)))
    }

    /// The processes pause for the rest of each period.
    pub(crate) fn limit_in(&self, period: std::time::Duration, cores: f64) -> Result<()> {
        self.set(Some((period.mul_f64(cores).as_micros() as u32, period.as_micros() as u32)))
    }

    fn set(&self, quota_and_period: Option<(u32, u32)>) -> Result<()> {
        self.controller.settings(quota_and_period).iter().try_for_each(|(file, text)| self.write(file, text))
    }

    fn write(&self, file: &str, text: &str) -> Result<()> {
        let path = self.path.join(file);
        std::fs::write(&path, text).context(format!("writing {}", path.display()))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir(&self.path) {
            eprintln!("warning: cannot remove {}: {error}", self.path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_tests::process::Scratch;

    #[test]
    fn each_version_of_control_groups_gets_its_own_files() {
        let scratch = Scratch::new().unwrap();
        let mount = scratch.path();
        std::fs::write(mount.join("cgroup.subtree_control"), "cpuset memory\n").unwrap();
        assert!(Controller::below(mount).unwrap_err().to_string().contains("write +cpu"));
        std::fs::create_dir(mount.join("cpu")).unwrap();
        std::fs::write(mount.join("cpu/cpu.cfs_quota_us"), "-1\n").unwrap();
        let first = Controller::below(mount).unwrap();
        assert_eq!(first, Controller::V1(mount.join("cpu")));
        let settings = [("cpu.cfs_period_us", "8333".to_owned()), ("cpu.cfs_quota_us", "1000".to_owned())];
        assert_eq!(first.settings(Some((1_000, 8_333))), settings);

        std::fs::write(mount.join("cgroup.subtree_control"), "cpuset cpu memory\n").unwrap();
        let second = Controller::below(mount).unwrap();
        assert_eq!(second, Controller::V2(mount.to_owned()));
        assert_eq!(second.settings(Some((1_000, 10_000))), [("cpu.max", "1000 10000".to_owned())]);
        assert_eq!(second.settings(None), [("cpu.max", "max".to_owned())]);
    }
}

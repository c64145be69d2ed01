//! What must hold between the snapshots before and after a step.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use super::command::{Action, Command};
use super::observe::{Snapshot, is_earlier, text};
use super::stack::{Service, Stack};
use super::swarm::BYSTANDER;

/// A rule that a step can violate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// A command succeeds and has its effect. Afterwards all tasks run, and reach each other.
    Works,
    /// A command without consent names its risks, and changes nothing.
    Consent,
    /// Every task returns in its slot.
    Slot,
    /// No task of a service with data runs on another node than its slot's.
    Node,
    /// A task finds its predecessor's files, or they remain in the predecessor's anonymous volume.
    Data,
    /// The previous task's logs remain.
    Logs,
    /// The specs of services and of running tasks are unchanged.
    Spec,
    /// No temporary object or copy of a removed network remains, and the nodes' specs are unchanged.
    Leftovers,
    /// Another stack that is deployed and updated, and whose task crashes, behaves as it would without a migration.
    OtherStack,
    /// A deployment of the same file restarts nothing, and a command only its own services.
    KeepsTasks,
    /// A finished task doesn't run again.
    RunsOnce,
    /// A task exits by itself, before its network is replaced and before its data is used again.
    GracefulStop,
    /// In a pause, services with data stop last.
    StopOrder,
    /// After a pause, services with data are healthy before the others start.
    StartOrder,
    /// Plain containers keep their addresses, and are neither started nor stopped.
    PlainContainer,
}

/// A broken rule.
pub struct Violation {
    pub rule: Rule,
    /// Begins with the name of the object.
    pub message: String,
}

/// Collects the violations between two snapshots.
pub struct Comparison<'a> {
    before: &'a Snapshot,
    after: &'a Snapshot,
    /// Whether Swarm has lost its leader in between.
    has_election: bool,
    violations: Vec<Violation>,
}

impl<'a> Comparison<'a> {
    /// Both snapshots must be of settled stacks.
    pub fn new(before: &'a Snapshot, after: &'a Snapshot) -> Self {
        Self {
            before,
            after,
            has_election: false,
            violations: Vec::new(),
        }
    }

    /// Checks a command that has succeeded. A stack that was deployed meanwhile runs its finished tasks again, adds to
    /// its history, and starts its services in any order.
    pub fn command(mut self, stacks: &[Stack], command: &Command) -> Vec<Violation> {
        let (action, disturbance) = (&command.action, command.disturbance.as_ref());
        self.has_election = disturbance.is_some_and(|busy| busy.has_election);
        self.check_same_tasks(Rule::KeepsTasks, BYSTANDER);
        for (index, stack) in stacks.iter().enumerate() {
            let first = self.violations.len();
            for service in &stack.services {
                self.check_service_spec(service, action);
                self.check_runs(service);
                if action.replaces(service) {
                    self.check_slots(service, action);
                } else {
                    self.check_same_tasks(Rule::KeepsTasks, &service.name);
                }
            }
            if let Action::Migrate { driver, .. } = action {
                self.check_networks(stack, driver);
            }
            if action.pauses() {
                self.check_order(stack);
            }
            self.check_plain_container(stack);
            if disturbance.is_some_and(|busy| busy.redeployed == index) {
                let excused = [
                    Rule::RunsOnce,
                    Rule::Logs,
                    Rule::StopOrder,
                    Rule::StartOrder,
                ];
                let own = self.violations.split_off(first).into_iter();
                self.violations
                    .extend(own.filter(|one| !excused.contains(&one.rule)));
            }
        }
        self.leftovers()
    }

    /// Checks a command that has refused.
    pub fn refusal(mut self, stacks: &[Stack]) -> Vec<Violation> {
        for stack in stacks {
            for Service { name, .. } in &stack.services {
                for part in ["Spec", "PreviousSpec"] {
                    if self.before.service(name)[part] != self.after.service(name)[part] {
                        self.report(Rule::Consent, format!("{name} has another {part}"));
                    }
                }
                self.check_same_tasks(Rule::Consent, name);
            }
            self.check_plain_container(stack);
        }
        self.leftovers()
    }

    /// Checks a deployment of the same files.
    pub fn deployment(mut self, stacks: &[Stack]) -> Vec<Violation> {
        for stack in stacks {
            for service in &stack.services {
                self.check_same_tasks(Rule::KeepsTasks, &service.name);
                // With a new token, Swarm runs finished tasks again in any case.
                if !stack.has_token {
                    self.check_runs(service);
                }
            }
        }
        self.violations
    }

    /// Checks only [`Rule::Leftovers`].
    pub fn leftovers(mut self) -> Vec<Violation> {
        let (before, after) = (self.before, self.after);
        for name in object_names(after).difference(&object_names(before)) {
            self.report(Rule::Leftovers, format!("{name} remains"));
        }
        for node in &after.nodes {
            let is_same = |old: &Value| old["ID"] == node["ID"] && old["Spec"] == node["Spec"];
            if !before.nodes.iter().any(is_same) {
                let name = text(&node["Description"]["Hostname"]);
                self.report(
                    Rule::Leftovers,
                    format!("{name} has the spec {}", node["Spec"]),
                );
            }
        }
        self.violations
    }

    fn report(&mut self, rule: Rule, message: String) {
        self.violations.push(Violation { rule, message });
    }

    fn check_same_tasks(&mut self, rule: Rule, service: &str) {
        let [old, new] = [self.before, self.after].map(|snapshot| {
            Vec::from_iter(
                snapshot
                    .slots(service)
                    .into_values()
                    .map(|task| text(&task["ID"])),
            )
        });
        if old != new {
            self.report(rule, format!("{service} runs {new:?} instead of {old:?}"));
        }
    }

    fn check_runs(&mut self, Service { name, .. }: &Service) {
        if self.before.runs.get(name) != self.after.runs.get(name) {
            self.report(Rule::RunsOnce, format!("{name} has run again"));
        }
    }

    /// A rollback must not bring back any of our changes.
    fn check_service_spec(&mut self, Service { name, .. }: &Service, action: &Action) {
        let (old, new) = (self.before.service(name), self.after.service(name));
        for part in ["Spec", "PreviousSpec"] {
            // A service has no previous spec until its first update.
            let new = new.get(part).unwrap_or(&new["Spec"]);
            self.check_spec(&format!("{name} {part}"), &old["Spec"], new, action);
        }
    }

    fn check_spec(&mut self, subject: &str, old: &Value, new: &Value, action: &Action) {
        let (old, new) = (self.before.flatten(old), self.after.flatten(new));
        for path in BTreeSet::from_iter(old.keys().chain(new.keys())) {
            let [old, new] = [&old, &new].map(|spec| spec.get(path).unwrap_or(&Value::Null));
            let may_change = matches!(action, Action::Restart(_)) && path.ends_with("/ForceUpdate");
            if old != new && !may_change {
                self.report(
                    Rule::Spec,
                    format!("{subject} has {path} = {new} instead of {old}"),
                );
            }
        }
    }

    fn check_slots(&mut self, service: &Service, action: &Action) {
        let successors = self.after.slots(&service.name);
        for (slot, old) in self.before.slots(&service.name) {
            let subject = format!("{}.{slot}", service.name);
            let Some(new) = successors.get(&slot) else {
                self.report(Rule::Slot, format!("{subject} has not returned"));
                continue;
            };
            self.check_spec(&subject, &old["Spec"], &new["Spec"], action);
            for (rule, fault) in self.replacement_faults(service, action, old, new) {
                self.report(rule, format!("{subject} {fault} (was task {})", old["ID"]));
            }
        }
    }

    fn replacement_faults(
        &self,
        service: &Service,
        action: &Action,
        old: &Value,
        new: &Value,
    ) -> Vec<(Rule, &'static str)> {
        let (after, id, has_data) = (self.after, text(&old["ID"]), service.volume.is_persistent());
        if new["ID"] == id {
            return vec![(Rule::Works, "was not replaced")];
        }
        let (ended, successor) = (&after.container_of(old)["State"], after.container_of(new));
        let mut faults = Vec::new();
        let tasks = after.tasks_of(&service.name).into_iter();
        let mut placed =
            tasks.filter(|task| task["Slot"] == old["Slot"] && !text(&task["NodeID"]).is_empty());
        let is_later = |task: &Value| is_earlier(&old["CreatedAt"], &task["CreatedAt"]);
        if has_data
            && service.replicas.is_some()
            && placed.any(|task| is_later(task) && task["NodeID"] != old["NodeID"])
        {
            faults.push((Rule::Node, "has run on another node"));
        }
        if has_data && !text(&successor["Log"]).contains(id) {
            faults.push((Rule::Data, "has started without its files"));
        }
        let tasks = after.tasks_of(&service.name);
        // A new leader drops any task from a full history, also without us: see the module `history`.
        let is_same_slot = |task: &&&Value| {
            task["Slot"] == old["Slot"]
                && (service.replicas.is_some() || task["NodeID"] == old["NodeID"])
        };
        let may_be_dropped = self.has_election
            && tasks.iter().filter(is_same_slot).count() >= service.task_history();
        let volume = Path::new(text(&self.before.container_of(old)["Mounts"][0]["Source"]));
        if service.volume.stays_behind() && !volume.join(id).exists() && !may_be_dropped {
            faults.push((Rule::Data, "has lost its previous volume"));
        }
        let has_log = after.has_log(old) && tasks.iter().any(|task| task["ID"] == id);
        // Docker alone rejects a task that is told to start just before its node has an address in the network.
        let is_dockers_fault =
            |task: &&&Value| text(&task["Status"]["Err"]).contains("missing network attachments");
        let added = action.added_tasks() + tasks.iter().filter(is_dockers_fault).count();
        if !has_log && added < service.task_history() && !may_be_dropped {
            faults.push((Rule::Logs, "has lost its previous logs"));
        }
        if !ended.is_null() && (ended["Running"] == true || ended["ExitCode"] != 0) {
            faults.push((Rule::GracefulStop, "has not exited by itself"));
        }
        if has_data && is_earlier(&successor["State"]["StartedAt"], &ended["FinishedAt"]) {
            faults.push((Rule::GracefulStop, "ran twice on the same data"));
        }
        faults
    }

    fn check_networks(&mut self, stack: &Stack, driver: &str) {
        let names = stack.moving_networks();
        for name in &names {
            let found = &self.after.network(name)["Driver"];
            if found != driver {
                self.report(Rule::Works, format!("{name} has the driver {found}"));
            }
        }
        // All services are on the first network.
        let created = &self.after.network(&names[0])["Created"];
        for Service { name, .. } in stack.servers() {
            if any_earlier(
                &[created],
                &self.container_times(self.before, name, "FinishedAt"),
            ) {
                self.report(
                    Rule::GracefulStop,
                    format!("{name} has outlived its network"),
                );
            }
        }
    }

    fn check_order(&mut self, stack: &Stack) {
        for store in stack
            .servers()
            .filter(|server| server.volume.is_persistent() && !server.keeps_running())
        {
            let store = &store.name;
            let stopped = self.container_times(self.before, store, "FinishedAt");
            // A task only enters the state `running` when it is healthy.
            let tasks = self.after.slots(store).into_values();
            let healthy: Vec<_> = tasks.map(|task| &task["Status"]["Timestamp"]).collect();
            for client in stack
                .servers()
                .filter(|server| server.volume.is_stateless())
            {
                let client = &client.name;
                if any_earlier(
                    &stopped,
                    &self.container_times(self.before, client, "FinishedAt"),
                ) {
                    self.report(Rule::StopOrder, format!("{store} stopped before {client}"));
                }
                if any_earlier(
                    &self.container_times(self.after, client, "StartedAt"),
                    &healthy,
                ) {
                    self.report(Rule::StartOrder, format!("{client} started before {store}"));
                }
            }
        }
    }

    /// One timestamp of each of a service's containers that were running in a snapshot.
    fn container_times(&self, running_in: &Snapshot, service: &str, field: &str) -> Vec<&'a Value> {
        let tasks = running_in.slots(service).into_values();
        tasks
            .map(|task| &self.after.container_of(task)["State"][field])
            .collect()
    }

    fn check_plain_container(&mut self, stack: &Stack) {
        let Some(plain) = &stack.plain else { return };
        let address = format!("/NetworkSettings/Networks/{}_default/IPAddress", stack.name);
        for path in ["/State/Status", "/State/StartedAt", &address] {
            let [old, new] = [self.before, self.after]
                .map(|snapshot| snapshot.container(&plain.name).pointer(path).map(text));
            if old != new {
                let message = format!("{} has {path} = {new:?} instead of {old:?}", plain.name);
                self.report(Rule::PlainContainer, message);
            }
        }
    }
}

fn any_earlier(times: &[&Value], others: &[&Value]) -> bool {
    times
        .iter()
        .any(|time| others.iter().any(|other| is_earlier(time, other)))
}

/// Names the objects of which a command must not leave more than it has found.
fn object_names(snapshot: &Snapshot) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for service in &snapshot.services {
        names.insert(format!("{} (a service)", text(&service["Spec"]["Name"])));
    }
    for network in snapshot.networks.iter().chain(&snapshot.network_copies) {
        let name = text(&network["Name"]);
        let is_current = snapshot.network(name)["Id"] == network["Id"];
        let kind = if is_current {
            "a network"
        } else {
            "a node's copy of a removed network"
        };
        names.insert(format!("{name} ({kind})"));
    }
    names
}

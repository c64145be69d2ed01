//! `cluster recover`, and the conflicts that call for it.

use overlay_api::admin::{Conflict, Recovery};

/// The maximum number of conflicts that are listed. After a snapshot, every host has the same one.
const MAX_CONFLICTS: usize = 3;

/// `cluster recover`
pub fn result(recovery: &Recovery) -> String {
    if !recovery.needed {
        return "Nothing to recover: the managers have a quorum, and know all that the hosts know."
            .to_owned();
    }
    let end = match (&recovery.join_command, recovery.done, recovery.new_ca) {
        (Some(command), ..) => format!(
            "The cluster is recovered, with a new CA. Start each other host's agent again with the \
             command below, without letting it remove its containers (--on-exit keep). Under systemd, \
             put the options into /etc/default/overlay-dp, and run 'systemctl restart overlay-dp'.\n  \
             {command}"
        ),
        (None, true, _) => "The cluster is recovered.".to_owned(),
        (None, false, true) => "Nothing has changed. With --force, the cluster gets a new CA, which \
                                all other hosts have to join. If there is a backup, restore it instead."
            .to_owned(),
        (None, false, false) => "Nothing has changed. Add --force to carry this out.".to_owned(),
    };
    format!("{}\n{end}", details(recovery))
}

/// The lists of a recovery, with a newline at the end of each line.
pub fn details(recovery: &Recovery) -> String {
    let lists = [
        ("managers", &recovery.managers),
        ("demoted to worker", &recovery.demoted),
        ("taken in from other hosts", &recovery.taken_in),
        ("brought back", &recovery.brought_back),
        ("dropped", &recovery.dropped),
        ("not heard", &recovery.unheard),
    ];
    let lists = lists.into_iter().filter(|(_, lines)| !lines.is_empty());
    let shown = lists.map(|(title, lines)| format!("{title}:\n  {}\n", lines.join("\n  ")));
    shown.collect()
}

/// One line for each conflict, with a newline at its beginning.
pub fn conflicts(all: &[Conflict]) -> String {
    let listed = all.iter().take(MAX_CONFLICTS);
    let line = |it: &Conflict| format!("\nCONFLICT   host {} {}", it.host, it.problem);
    let mut text: String = listed.map(line).collect();
    if let more @ 1.. = all.len().saturating_sub(MAX_CONFLICTS) {
        text += &format!("\nCONFLICT   {more} more hosts: see 'overlay-dp verify'");
    }
    text
}

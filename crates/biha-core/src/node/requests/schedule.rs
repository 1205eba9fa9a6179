//! The leader changes the schedule: for an operator, and for the worker that carries it out.

use crate::command::CommandError;
use crate::{ClusterConfig, Job, Mode, NodeId, Operation, ScheduleEdit, Task};

use crate::node::membership::config_checks::not_a_member;
use crate::node::origin::Origin;
use crate::node::{Node, invalid};

impl Node {
    pub(super) fn edit_schedule(&mut self, origin: Origin, edit: ScheduleEdit, cause: Option<String>) {
        let result = match self.config_with_edit(edit) {
            Ok(config) if config == self.config => Ok(()),
            Ok(config) => match self.propose(Some(origin), config, cause) {
                Ok(()) => return,
                Err(error) => Err(error),
            },
            Err(error) => Err(error),
        };
        self.answer_request(origin, result);
    }

    fn config_with_edit(&self, edit: ScheduleEdit) -> Result<ClusterConfig, CommandError> {
        let mut config = self.config.clone();
        let schedule = &mut config.settings.schedule;
        match edit {
            ScheduleEdit::Add(at, task) => match schedule.job(task.operation()) {
                Some(job) if (job.at, job.task) == (at, task) => {}
                Some(job) => return Err(CommandError::Failed(format!("{} is already scheduled", job.task))),
                None => {
                    self.check_task(task)?;
                    schedule.put(task.operation(), Some(Job { at, task, progress: None }));
                }
            },
            ScheduleEdit::AddSwitchoverFrom(_, _, leader) if !config.members.contains_key(&leader) => {
                return Err(not_a_member(leader));
            }
            ScheduleEdit::AddSwitchoverFrom(at, task, leader) => {
                config = self.config_with_edit(ScheduleEdit::Add(at, task))?;
                config.settings.switchover_from = Some((at, leader));
            }
            ScheduleEdit::Cancel(operation) => {
                let Some(job) = schedule.job(operation) else {
                    return Err(CommandError::Failed(format!("no {} is scheduled", operation.name())));
                };
                // The caller would be told that a switchover is canceled which is about to happen, or has happened.
                let switchover = job.step().filter(|step| step.successor.is_some());
                if switchover
                    .is_some_and(|step| step.node == self.hard.node || operation == Operation::Switchover)
                {
                    return Err(CommandError::Busy);
                }
                schedule.put(operation, None);
            }
            ScheduleEdit::Advance { operation, based_on, progress } => {
                if based_on != self.config.version || self.is_changing() || self.awaits_target() {
                    return Err(CommandError::Busy);
                }
                let job = schedule.job(operation).zip(progress);
                let job = job.map(|(job, progress)| Job { progress: Some(progress), ..job.clone() });
                schedule.put(operation, job);
            }
        }
        if config.settings.schedule.job(Operation::Switchover).is_none() {
            config.settings.switchover_from = None;
        }
        Ok(config)
    }

    /// Refuses a task that could not be carried out even if all members were well, so that the operator learns of it now.
    fn check_task(&self, task: Task) -> Result<(), CommandError> {
        let (config, me) = (&self.config, self.hard.node);
        if let Some(id) = task.node().filter(|id| !config.members.contains_key(id)) {
            return Err(not_a_member(id));
        }
        // A joining member may have caught up by then.
        let can_lead = |id: &NodeId| {
            let member = config.members.get(id);
            member
                .is_some_and(|member| member.mode == Mode::Regular && member.can_be_leader && member.can_vote)
        };
        let others = || config.members.keys().copied().filter(|id| *id != me);
        let needs_successor = match task {
            Task::Switchover { to: Some(id) } if !can_lead(&id) => {
                let why = "It is a referee, or has can_be_leader or can_vote off.";
                return Err(invalid(format!("node {id} cannot become leader"), why));
            }
            Task::Switchover { to } => to.is_none(),
            Task::Restart { node, .. } => {
                let mut followers = others().filter(|id| node.is_none_or(|node| node == *id));
                if let Some(pause) = followers.find_map(|id| config.pause_without(id, me, |_| true)) {
                    let hint = "A scheduled restart does not accept that. Add a node, or run \"bihactl restart --allow-pause\" at that time.";
                    return Err(invalid(pause, hint));
                }
                node.is_none_or(|node| node == me)
            }
        };
        if needs_successor && !others().any(|id| can_lead(&id)) {
            return Err(invalid("no other node can become leader", "Add a node that may lead and vote."));
        }
        Ok(())
    }
}

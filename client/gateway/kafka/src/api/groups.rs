//! The requests of group membership and administration.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    BrokerId, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse,
    FindCoordinatorRequest, FindCoordinatorResponse, HeartbeatRequest, HeartbeatResponse, JoinGroupRequest,
    JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse, ListGroupsRequest, ListGroupsResponse, SyncGroupRequest,
    SyncGroupResponse,
};
use kafka_protocol::protocol::StrBytes;

use super::{Context, NO_TRANSACTIONS, text};
use crate::Code;
use crate::error::{Error, Result};
use crate::group::{Join, Joined, Sender, Slot, Stored};
use crate::metrics::METRICS;
use crate::topic::READ;

/// A group that this gateway coordinates. The user must reach the directory of the topics, and be allowed to read every
/// topic for which the group has offsets.
pub(super) async fn group(cx: &Context, name: &str) -> Result<Arc<Slot>> {
    if !cx.broker.coordinates(name) {
        return Err(Code::NotCoordinator.into());
    }
    match cx.check_access("", weft_core::access::EXECUTE).await {
        Err(error) if is_denial(&error) => return Err(Code::GroupAuthorizationFailed.into()),
        checked => checked?,
    }

    let slot = cx.broker.groups.load(name).await?;
    for topic in if cx.user.is_some() { slot.topics() } else { Vec::new() } {
        let mut readable = cx.topic(&topic, READ).await;
        if readable.as_ref().is_err_and(is_denial) {
            cx.broker.forget(&topic);
            readable = cx.topic(&topic, READ).await;
        }
        match readable {
            // To the user of another tenant, a topic looks as if it was deleted.
            Err(error) if is_denial(&error) && cx.broker.topic(&topic).await.is_ok() => {
                return Err(Code::GroupAuthorizationFailed.into());
            }
            Err(error @ Error::Cluster(_)) => return Err(error),
            _ => {}
        }
    }
    Ok(slot)
}

fn is_denial(error: &Error) -> bool {
    matches!(error.code(), Code::TopicAuthorizationFailed | Code::UnknownTopicOrPartition)
}

/// After a failure of the cluster, clients look for the coordinator again.
pub(super) fn code_of<T>(result: &Result<T>) -> i16 {
    match result {
        Err(Error::Cluster(_)) => METRICS.error(Code::CoordinatorNotAvailable),
        result => super::code_of(result),
    }
}

pub(super) fn sender<'a>(id: &'a StrBytes, instance: &'a Option<StrBytes>) -> Sender<'a> {
    Sender { id, instance: instance.as_deref() }
}

pub(super) fn find_coordinator(cx: &Context, request: &FindCoordinatorRequest) -> FindCoordinatorResponse {
    let response = FindCoordinatorResponse::default().with_node_id(BrokerId(-1)).with_error_message(None);
    match cx.broker.members().coordinator(&request.key) {
        _ if request.key_type != 0 => {
            // Java shows the message only with a code that it does not expect. Others would retry such a code.
            let code = if cx.peer.is_java.load(Ordering::Relaxed) { Code::InvalidRequest } else { NO_TRANSACTIONS.0 };
            response.with_error_code(METRICS.error(code)).with_error_message(Some(NO_TRANSACTIONS.1.into()))
        }
        Some((id, member)) => {
            response.with_node_id(BrokerId(*id)).with_host(text(&member.host)).with_port(member.port.into())
        }
        None => response.with_error_code(Code::CoordinatorNotAvailable.code()),
    }
}

pub(super) async fn join(cx: &Context, request: JoinGroupRequest) -> JoinGroupResponse {
    let client_id = cx.header.client_id.as_deref().unwrap_or_default();
    let id = match request.member_id.is_empty() {
        true => format!("{client_id:.64}-{:032x}", rand::random::<u128>()),
        false => request.member_id.to_string(),
    };
    let join = Join {
        sender: sender(&request.member_id, &request.group_instance_id),
        client_id: client_id.into(),
        host: format!("/{}", cx.peer.address),
        session_ms: request.session_timeout_ms,
        rebalance_ms: request.rebalance_timeout_ms,
        protocol_type: request.protocol_type.to_string(),
        protocols: request
            .protocols
            .into_iter()
            .map(|protocol| (protocol.name.to_string(), protocol.metadata))
            .collect(),
        takes_id: cx.version() >= 4,
    };

    let joined = async {
        let slot = group(cx, &request.group_id).await?;
        let sender = Sender { id: &id, ..join.sender };
        let (since, at_once) = slot.with(|group, now| Ok((group.generation, group.join(join, &id, now)?)))?;
        let Some(joined) = at_once else { return Ok(slot.until(|group, _| group.joined(sender, since)).await?) };
        slot.save_members().await;
        Ok(joined)
    };
    let joined = joined.await;

    let response = JoinGroupResponse::default().with_error_code(code_of(&joined));
    let Joined { generation, protocol, leader, members } = match joined {
        Ok(joined) => joined,
        Err(error) if error.code() == Code::MemberIdRequired => return response.with_member_id(text(id)),
        Err(_) => return response.with_member_id(request.member_id),
    };

    let members = members.into_iter().map(|(id, instance, subscription)| {
        let member = JoinGroupResponseMember::default().with_member_id(text(id)).with_metadata(subscription);
        member.with_group_instance_id(instance.filter(|_| cx.version() >= 5).map(text))
    });
    let response = response.with_member_id(text(id)).with_generation_id(generation).with_leader(text(leader));
    response.with_protocol_name(Some(text(protocol))).with_members(members.collect())
}

pub(super) async fn sync(cx: &Context, request: SyncGroupRequest) -> SyncGroupResponse {
    let given: Vec<_> =
        request.assignments.into_iter().map(|each| (each.member_id.to_string(), each.assignment)).collect();
    let synced = async {
        let slot = group(cx, &request.group_id).await?;
        let sender = sender(&request.member_id, &request.group_instance_id);
        let assignment = slot.until(|group, now| group.sync(sender, request.generation_id, &given, now)).await?;
        slot.save_members().await;
        Ok(assignment)
    };
    let synced = synced.await;
    SyncGroupResponse::default().with_error_code(code_of(&synced)).with_assignment(synced.unwrap_or_default())
}

pub(super) async fn heartbeat(cx: &Context, request: HeartbeatRequest) -> HeartbeatResponse {
    let sender = sender(&request.member_id, &request.group_instance_id);
    let slot = group(cx, &request.group_id).await;
    let heard = slot.and_then(|slot| Ok(slot.with(|group, now| group.heartbeat(sender, request.generation_id, now))?));
    HeartbeatResponse::default().with_error_code(code_of(&heard))
}

pub(super) async fn leave(cx: &Context, request: LeaveGroupRequest) -> LeaveGroupResponse {
    let slot = match group(cx, &request.group_id).await {
        Ok(slot) => slot,
        failed => return LeaveGroupResponse::default().with_error_code(code_of(&failed)),
    };

    let leave = |id: &StrBytes, instance: &Option<StrBytes>| {
        slot.with(|group, now| group.leave(sender(id, instance), now)).err().map_or(0, |code| code.code())
    };
    let members = request.members.into_iter().map(|member| {
        let left = MemberResponse::default().with_error_code(leave(&member.member_id, &member.group_instance_id));
        left.with_member_id(member.member_id).with_group_instance_id(member.group_instance_id)
    });
    let response = LeaveGroupResponse::default().with_members(members.collect());
    let code = if cx.version() < 3 { leave(&request.member_id, &None) } else { 0 };

    slot.save_members().await;
    response.with_error_code(code)
}

pub(super) async fn describe(cx: &Context, request: DescribeGroupsRequest) -> DescribeGroupsResponse {
    let mut response = DescribeGroupsResponse::default();
    for name in BTreeSet::from_iter(request.groups) {
        let described = describe_one(cx, &name).await;
        let code = code_of(&described);
        response.groups.push(described.unwrap_or_default().with_group_id(name).with_error_code(code));
    }
    response
}

async fn describe_one(cx: &Context, name: &str) -> Result<DescribedGroup> {
    let slot = group(cx, name).await?;
    let exists = slot.offsets().await?.is_some();

    Ok(slot.with(|group, _| {
        let members = group.members.iter().map(|(id, member)| {
            let described =
                DescribedGroupMember::default().with_member_id(text(id)).with_client_id(text(&member.client_id));
            described
                .with_group_instance_id(member.instance.as_ref().filter(|_| cx.version() >= 4).map(text))
                .with_client_host(text(&member.host))
                .with_member_metadata(member.subscription(&group.protocol).unwrap_or_default())
                .with_member_assignment(member.assignment.0.clone())
        });

        let state = if exists || !group.members.is_empty() { format!("{:?}", group.phase) } else { "Dead".into() };
        let described = DescribedGroup::default().with_group_state(text(state)).with_members(members.collect());
        Ok(described.with_protocol_type(text(&group.protocol_type)).with_protocol_data(text(&group.protocol)))
    })?)
}

/// Each gateway lists its own groups, and clients ask them all.
pub(super) async fn list(cx: &Context, request: ListGroupsRequest) -> ListGroupsResponse {
    let names = Stored::names(&cx.broker.groups.dir).await;
    let mut response = ListGroupsResponse::default().with_error_code(code_of(&names));
    for name in names.unwrap_or_default() {
        match describe_one(cx, &name).await {
            Ok(DescribedGroup { group_state, protocol_type, .. }) => {
                if request.states_filter.is_empty()
                    || request.states_filter.iter().any(|state| state.eq_ignore_ascii_case(&group_state))
                {
                    let listed =
                        ListedGroup::default().with_group_id(text(name).into()).with_protocol_type(protocol_type);
                    response.groups.push(listed.with_group_state(group_state));
                }
            }
            Err(Error::Refused(..)) => {}
            failed => response.error_code = code_of(&failed),
        }
    }
    response
}

pub(super) async fn delete(cx: &Context, request: DeleteGroupsRequest) -> DeleteGroupsResponse {
    let mut response = DeleteGroupsResponse::default();
    for name in request.groups_names {
        let deleted = async { group(cx, &name).await?.delete().await }.await;
        response.results.push(DeletableGroupResult::default().with_group_id(name).with_error_code(code_of(&deleted)));
    }
    response
}

//! Admin API handlers for nodes and join tokens.

use std::sync::{Arc, Weak};

use fabric::{NodeId, TokenId};
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Caller, Query, Read, Result, Rights, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    CreateToken, DataLoss, ItemResponse, List, NewTokenResponse, Node, NodeName, SetNodeRole, Token,
};

use crate::requests::Requests;

pub(crate) fn routes(handle: &Weak<Requests>) -> Vec<Route> {
    vec![
        bind_method(ops::ListNodes, handle, Requests::handle_list_nodes),
        bind_method(ops::GetNode, handle, Requests::handle_get_node),
        bind_method(ops::CordonNode, handle, Requests::handle_cordon_node),
        bind_method(ops::UncordonNode, handle, Requests::handle_uncordon_node),
        bind_method(ops::RemoveNode, handle, Requests::handle_remove_node),
        bind_method(ops::SetNodeRole, handle, Requests::handle_set_node_role),
        bind_method(ops::ListJoinTokens, handle, Requests::handle_list_join_tokens),
        bind_method(ops::CreateJoinToken, handle, Requests::handle_create_join_token),
        bind_method(ops::RevokeJoinToken, handle, Requests::handle_revoke_join_token),
    ]
}

impl Requests {
    async fn handle_list_nodes(self: Arc<Self>, read: Read, query: Query) -> Result<Json<List<Node>>> {
        check_cluster_read(&read.caller)?;
        let page = self.list_nodes(&read, &query).await?;
        Ok(Json(List::from_page(page, |view| view.record.name.to_string())))
    }

    async fn handle_get_node(
        self: Arc<Self>,
        read: Read,
        PathParams(node): PathParams<String>,
    ) -> Result<WithEtag<ItemResponse<Node>>> {
        check_cluster_read(&read.caller)?;
        let one = self.node(&read, &node).await?;
        Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
    }

    async fn set_cordon(&self, write: Write, node: String, cordoned: bool) -> Result<WithEtag<ItemResponse<Node>>> {
        self.check_node_write(&write.caller, &node).await?;
        let one = self.cordon(&write, &node, cordoned).await?;
        Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
    }

    async fn handle_cordon_node(
        self: Arc<Self>,
        write: Write,
        PathParams(node): PathParams<String>,
    ) -> Result<WithEtag<ItemResponse<Node>>> {
        self.set_cordon(write, node, true).await
    }

    async fn handle_uncordon_node(
        self: Arc<Self>,
        write: Write,
        PathParams(node): PathParams<String>,
    ) -> Result<WithEtag<ItemResponse<Node>>> {
        self.set_cordon(write, node, false).await
    }

    async fn handle_remove_node(
        self: Arc<Self>,
        write: Write,
        params: Params<ops::RemoveNode>,
        PathParams(node): PathParams<String>,
    ) -> Result<OrNoContent<Json<DataLoss>>> {
        require_operator(&write.caller)?;
        let force = params.flag(ops::RemoveNodeQuery::FORCE, false)?;
        let report = params.flag(ops::RemoveNodeQuery::REPORT, false)?;
        let loss = self.remove_node(&write, &node, force).await?;
        Ok(OrNoContent(report.then_some(Json(loss))))
    }

    async fn handle_set_node_role(
        self: Arc<Self>,
        write: Write,
        PathParams(node): PathParams<String>,
        JsonBody(request): JsonBody<SetNodeRole>,
    ) -> Result<WithEtag<ItemResponse<Node>>> {
        require_operator(&write.caller)?;
        let one = self.set_role(&write, &node, request.role.into()).await?;
        Ok(WithEtag::ok(one.item.record.revision, ItemResponse::from_one(one)))
    }

    async fn handle_list_join_tokens(self: Arc<Self>, read: Read, query: Query) -> Result<Json<List<Token>>> {
        require_operator(&read.caller)?;
        let page = self.list_tokens(&read, &query).await?;
        Ok(Json(List::from_page(page, |token| token.id.clone())))
    }

    async fn handle_create_join_token(
        self: Arc<Self>,
        write: Write,
        JsonBody(token): JsonBody<CreateToken>,
    ) -> Result<(StatusCode, Json<NewTokenResponse>)> {
        require_operator(&write.caller)?;
        let created = self.create_token(&write, token.validate()?).await?;
        let status = if write.dry_run { StatusCode::OK } else { StatusCode::CREATED };
        Ok((status, Json(created)))
    }

    async fn handle_revoke_join_token(
        self: Arc<Self>,
        write: Write,
        PathParams(id): PathParams<String>,
    ) -> Result<StatusCode> {
        require_operator(&write.caller)?;
        let id: TokenId = id.parse().map_err(|_| Failure::invalid("token", &id, "16 hexadecimal digits"))?;
        self.revoke_token(&write, id).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    /// Only operators and root on `node` may modify that node.
    pub async fn check_node_write(&self, caller: &Caller, node: &str) -> Result<()> {
        let Rights::Node(own) = caller.rights else { return require_operator(caller) };
        let read = Read { caller: caller.clone(), linearizable: false };
        if self.node(&read, node).await?.item.record.id == own {
            return Ok(());
        }
        Err(Failure::denied(format!("{} may manage only its own node, not {node:?}", caller.subject))
            .hint(OPERATOR_HINT))
    }

    /// Resolves the node name in a spec to its id, if the caller may choose nodes.
    pub async fn resolve_node(&self, caller: &Caller, node: Option<&NodeName>) -> Result<Option<NodeId>> {
        let Some(node) = node else { return Ok(None) };
        check_node_choice(caller, true)?;
        let read = Read { caller: caller.clone(), linearizable: false };
        Ok(Some(self.node(&read, node).await?.item.record.id))
    }
}

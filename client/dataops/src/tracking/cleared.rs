//! A lift opens a version, and leaves its logged model closed. MLflow's clients still name that model whenever they
//! inspect or evaluate the version, so the version stands in for it.

use futures::future::BoxFuture;

use super::filter::Filter;
use super::{LoggedModel, ModelId, ModelStatus, Tracking, Version};
use crate::error::Result;

impl Tracking {
    /// As [`Tracking::logged_model`]. For a user who may read only a version of the model, it has that version's files
    /// and parameters.
    pub async fn logged_model_or_version(&self, id: ModelId) -> Result<LoggedModel> {
        let denial = match self.logged_model(id).await {
            Err(error) if error.is_denied() => error,
            read => return read,
        };
        let version = self.stand_in(&id.to_string()).await?.ok_or(denial)?;

        let mut model = LoggedModel::default();
        model.id = id;
        model.status = ModelStatus::Ready;
        model.artifact_location = Some(version.download_uri());
        model.created_ms = version.registration.time_ms;
        model.updated_ms = version.registration.time_ms;
        model.run_id = version.registration.run_id;
        model.params = version.details.release.info.params;
        model.name = version.name;
        Ok(model)
    }

    /// A readable version of a logged model that this user may not read.
    pub(super) fn stand_in<'a>(&'a self, model: &'a str) -> BoxFuture<'a, Result<Option<Version>>> {
        Box::pin(async move {
            let Ok(id) = model.parse() else { return Ok(None) };
            if !self.logged_model(id).await.is_err_and(|error| error.is_denied()) {
                return Ok(None);
            }

            let models = self.registered_models(&Filter::default()).await?;
            let versions = models.into_iter().flat_map(|each| each.versions);
            Ok(versions.filter(|each| each.registration.model_id == model).min_by_key(|each| each.registration.time_ms))
        })
    }
}

//! Docker's API, on its socket.

use std::path::Path;
use std::time::Duration;

use axum::body::Bytes;
use control::percent_encoded;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::docker::{Details, Listed, Network, STAND_IN, stand_in};

/// Docker's socket, unless it is told otherwise.
pub const SOCKET: &str = "/run/docker.sock";
/// The newest version of the API that weft was tested with, that of Docker 28.5.
const NEWEST: (u32, u32) = (1, 51);
/// Time limit for an answer. Docker writes its firewall rules before some of them.
const DEADLINE: Duration = Duration::from_secs(30);
/// Largest answer in bytes.
const MAX_ANSWER: usize = 64 << 20;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    /// Docker has closed the connection, or takes none.
    #[error("{0}")]
    Closed(String),
    /// Docker hangs.
    #[error("no answer within {DEADLINE:?}")]
    Silent,
    /// Docker refuses, or its answer is invalid.
    #[error("{1}")]
    Refused(StatusCode, String),
}

/// A connection to Docker. It is never opened again, because systemd would start a Docker that
/// somebody has just stopped.
#[derive(Debug)]
pub struct Docker {
    requests: SendRequest<Full<Bytes>>,
    /// The version of the API: Docker's newest, or weft's if that is lower.
    pub api: (u32, u32),
}

/// Says when containers or networks have changed.
#[derive(Debug)]
pub struct Events(Incoming);

impl Docker {
    /// Connects. Docker answers once it has started its containers.
    ///
    /// # Errors
    /// There is no Docker, or it does not answer.
    pub async fn connect(socket: &Path) -> Result<Self, DockerError> {
        let stream = UnixStream::connect(socket).await.map_err(closed)?;
        let (requests, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(closed)?;
        tokio::spawn(connection);
        let mut docker = Self {
            requests,
            api: (0, 0),
        };
        let ping = docker.send(Method::GET, "/_ping", None).await?;
        let version = ping
            .headers()
            .get("api-version")
            .and_then(|value| value.to_str().ok());
        let version = version.and_then(|text| text.split_once('.'));
        let version = version.and_then(|(major, minor)| major.parse().ok().zip(minor.parse().ok()));
        let status = ping.status();
        read(ping).await?;
        docker.api = version
            .map(|own| NEWEST.min(own))
            .ok_or(DockerError::Refused(
                status,
                "this is no socket of Docker".to_owned(),
            ))?;
        Ok(docker)
    }

    /// Uses the connection for events.
    ///
    /// # Errors
    /// Docker does not answer.
    pub async fn events(mut self) -> Result<Events, DockerError> {
        let events = [
            "connect",
            "disconnect",
            "create",
            "destroy",
            "start",
            "rename",
            "health_status",
        ];
        let filters = json!({ "type": ["container", "network"], "event": events });
        let path = self.path(&format!(
            "/events?filters={}",
            percent_encoded(&filters.to_string())
        ));
        Ok(Events(
            self.send(Method::GET, &path, None).await?.into_body(),
        ))
    }

    /// The network with this name.
    ///
    /// # Errors
    /// Docker refuses, or does not answer.
    pub async fn network(&mut self, name: &str) -> Result<Option<Network>, DockerError> {
        let found: Option<Network> = self
            .get(&format!("/networks/{}", percent_encoded(name)))
            .await?;
        // The name may be the start of another network's ID.
        Ok(found.filter(|network| network.name == name))
    }

    /// All networks, without their containers.
    ///
    /// # Errors
    /// Docker refuses, or does not answer.
    pub async fn networks(&mut self) -> Result<Vec<Network>, DockerError> {
        Ok(self.get("/networks").await?.unwrap_or_default())
    }

    /// Creates a [`stand_in`] for this ID, unless Docker knows it.
    ///
    /// # Errors
    /// Docker refuses, or does not answer.
    pub async fn add_stand_in(&mut self, id: &str, network: &str) -> Result<(), DockerError> {
        match self.get::<Network>(&format!("/networks/{id}")).await? {
            Some(_) => Ok(()),
            None => self.create(stand_in(id, network)).await,
        }
    }

    /// Removes the stand-ins for a network that none of these containers needs.
    ///
    /// # Errors
    /// Docker refuses, or does not answer.
    pub async fn remove_stand_ins(
        &mut self,
        network: &str,
        members: &[Listed],
    ) -> Result<(), DockerError> {
        let filters = json!({ "label": [format!("{STAND_IN}={network}")] }).to_string();
        let filters = percent_encoded(&filters);
        let found: Option<Vec<Network>> = self.get(&format!("/networks?filters={filters}")).await?;
        for one in found.unwrap_or_default() {
            if !members
                .iter()
                .any(|member| member.host_config.network_id() == Some(&one.name))
            {
                self.remove(&one.id).await?;
            }
        }
        Ok(())
    }

    /// All containers, running or not.
    ///
    /// # Errors
    /// Docker refuses, or does not answer.
    pub async fn containers(&mut self) -> Result<Vec<Listed>, DockerError> {
        let mut all: Vec<Listed> = self
            .get("/containers/json?all=1")
            .await?
            .unwrap_or_default();
        let filters = json!({ "health": ["unhealthy"] }).to_string();
        let filters = percent_encoded(&filters);
        let unhealthy: Option<Vec<Listed>> = self
            .get(&format!("/containers/json?filters={filters}"))
            .await?;
        for one in &mut all {
            one.is_unhealthy = unhealthy.iter().flatten().any(|other| other.id == one.id);
        }
        Ok(all)
    }

    /// The details of a container, if it still exists.
    ///
    /// # Errors
    /// Docker refuses, or does not answer.
    pub async fn inspect(&mut self, container: &str) -> Result<Option<Details>, DockerError> {
        self.get(&format!("/containers/{}/json", percent_encoded(container)))
            .await
    }

    /// Creates a network.
    ///
    /// # Errors
    /// Docker refuses, or does not answer.
    pub async fn create(&mut self, network: Value) -> Result<(), DockerError> {
        self.change(Method::POST, "/networks/create", Some(network))
            .await
    }

    /// Removes a network without running containers.
    ///
    /// # Errors
    /// Docker refuses, or does not answer.
    pub async fn remove(&mut self, network: &str) -> Result<(), DockerError> {
        self.change(
            Method::DELETE,
            &format!("/networks/{}", percent_encoded(network)),
            None,
        )
        .await
    }

    /// Puts a container into a network, with these settings.
    ///
    /// # Errors
    /// Docker refuses, or does not answer.
    pub async fn join(
        &mut self,
        network: &str,
        container: &str,
        chosen: &Value,
    ) -> Result<(), DockerError> {
        let body = json!({ "Container": container, "EndpointConfig": chosen });
        self.change(
            Method::POST,
            &format!("/networks/{network}/connect"),
            Some(body),
        )
        .await
    }

    /// Takes a container out of a network, which need not exist any more.
    ///
    /// # Errors
    /// Docker refuses, or does not answer.
    pub async fn leave(&mut self, network: &str, container: &str) -> Result<(), DockerError> {
        let body = json!({ "Container": container, "Force": true });
        self.change(
            Method::POST,
            &format!("/networks/{network}/disconnect"),
            Some(body),
        )
        .await
    }

    fn path(&self, path: &str) -> String {
        format!("/v{}.{}{path}", self.api.0, self.api.1)
    }

    async fn get<T: DeserializeOwned>(&mut self, path: &str) -> Result<Option<T>, DockerError> {
        let answer = self.send(Method::GET, &self.path(path), None).await?;
        let invalid =
            |error| DockerError::Refused(StatusCode::OK, format!("invalid answer: {error}"));
        match read(answer).await {
            Ok(body) => serde_json::from_slice(&body).map(Some).map_err(invalid),
            Err(DockerError::Refused(StatusCode::NOT_FOUND, _)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn change(
        &mut self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<(), DockerError> {
        let answer = self.send(method, &self.path(path), body).await?;
        read(answer).await.map(drop)
    }

    async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Response<Incoming>, DockerError> {
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let request = Request::builder().method(method).uri(path);
        let request = request
            .header(header::HOST, "docker")
            .header(header::CONTENT_TYPE, "application/json");
        let request = request.body(Full::from(body)).map_err(closed)?;
        let answered = async {
            self.requests.ready().await?;
            self.requests.send_request(request).await
        };
        timeout(DEADLINE, answered)
            .await
            .map_err(|_| DockerError::Silent)?
            .map_err(closed)
    }
}

impl Events {
    /// Returns after the next event. What it says does not matter: the lists do.
    ///
    /// # Errors
    /// Docker stops.
    pub async fn next(&mut self) -> Result<(), DockerError> {
        let frame = self.0.frame().await;
        frame
            .ok_or_else(|| closed("Docker has stopped"))?
            .map(drop)
            .map_err(closed)
    }
}

/// The body, or the error in it.
async fn read(answer: Response<Incoming>) -> Result<Bytes, DockerError> {
    let status = answer.status();
    let body = timeout(
        DEADLINE,
        Limited::new(answer.into_body(), MAX_ANSWER).collect(),
    )
    .await;
    let body = body
        .map_err(|_| DockerError::Silent)?
        .map_err(closed)?
        .to_bytes();
    if status.is_success() {
        return Ok(body);
    }
    let error: Value = serde_json::from_slice(&body).unwrap_or_default();
    let message = error["message"].as_str().unwrap_or(status.as_str());
    Err(DockerError::Refused(status, message.to_owned()))
}

fn closed(cause: impl std::fmt::Display) -> DockerError {
    DockerError::Closed(cause.to_string())
}

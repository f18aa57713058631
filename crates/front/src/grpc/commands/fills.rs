//! Keys that one caller fills while the others wait.

use raftcache_client::pb;
use raftcache_core::types::limits::{FILL_BETA_MILLI_MAX, FILL_WAIT_MS_MAX};
use raftcache_core::types::{
    Command, Error, Expiry, Fill, FillAnswer, GetOrFill, OperationKind, ShardAnswer, ShardOp,
    TokenAction,
};

use super::{CheckedOne, KeyRequest};
use crate::FrontLimits;
use crate::grpc::fields::{duration, entry, key_of, request_id, token, ttl_of_ms, value_of};
use crate::validate::{self, invalid};

impl KeyRequest for pb::GetOrFillRequest {
    type Response = pb::GetOrFillResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::GetOrFill
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, get_or_fill_request, self.key_form);
        let wait = self.wait.map(|wait| duration("wait", wait)).transpose()?;
        let wait_ms = wait.map_or(0, validate::millis_up);
        if wait_ms > FILL_WAIT_MS_MAX {
            let problem = format!("is {wait_ms} ms; at most {FILL_WAIT_MS_MAX} are allowed");
            return Err(invalid("wait", problem));
        }
        let beta_max = FILL_BETA_MILLI_MAX as f32 / 1_000.0;
        if !(0.0..=beta_max).contains(&self.beta) {
            let problem = format!("is {}; 0 to {beta_max} are allowed", self.beta);
            return Err(invalid("beta", problem));
        }
        // In its range, as was checked.
        let beta_milli = (self.beta * 1_000.0).round() as u32;
        let token = match self.token_ttl.map(|ttl| duration("token_ttl", ttl)).transpose()? {
            Some(ttl) => TokenAction::TakeFor { ttl_ms: validate::millis_up(ttl) },
            None => TokenAction::Take,
        };
        let ask = GetOrFill { key, wait_ms, stale_ok: self.stale_ok, beta_milli, token };
        ask.check(&limits.commands)?;
        Ok((ShardOp::GetOrFill(ask), None))
    }

    fn response(answer: ShardAnswer) -> Result<pb::GetOrFillResponse, Error> {
        use pb::get_or_fill_response::State;
        let ShardAnswer::Fill(fill_answer) = answer else { return Err(ShardAnswer::mismatch()) };
        let of = |state: State| pb::GetOrFillResponse {
            state: state.into(),
            ..pb::GetOrFillResponse::default()
        };
        Ok(match *fill_answer {
            FillAnswer::Hit(found) => {
                pb::GetOrFillResponse { entry: Some(entry(found)), ..of(State::Hit) }
            }
            FillAnswer::Stale { found, age_ms } => pb::GetOrFillResponse {
                entry: Some(entry(found)),
                stale_for: Some(ttl_of_ms(age_ms)),
                ..of(State::Stale)
            },
            FillAnswer::Fill { token, token_ms, found } => pb::GetOrFillResponse {
                entry: found.map(entry),
                token,
                token_ttl: Some(ttl_of_ms(token_ms)),
                ..of(State::Fill)
            },
            FillAnswer::Busy => of(State::Busy),
            FillAnswer::Released => return Err(ShardAnswer::mismatch()),
        })
    }
}

impl KeyRequest for pb::FillRequest {
    type Response = pb::SetResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::Fill
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        use pb::fill_request::Expiry as Wire;
        let key = key_of!(limits, fill_request, self.key_form);
        let value = value_of!(limits, fill_request, self.value_form);
        let expiry = match self.expiry {
            None => Expiry::Never,
            Some(Wire::Ttl(ttl)) => {
                Expiry::AfterMs(validate::ttl_ms(limits, duration("ttl", ttl)?)?)
            }
            Some(Wire::ExpireAtMs(at_ms)) => Expiry::AtMs(validate::expire_at_ms(at_ms)?),
        };
        let soft = self.soft_ttl.map(|ttl| duration("soft_ttl", ttl)).transpose()?;
        let soft_ms = match soft.map(validate::millis_up) {
            Some(0) => return Err(invalid("soft_ttl", "is 0; leave it out for none")),
            Some(ms) if ms > limits.commands.ttl_ms_max() => {
                let problem =
                    format!("is {ms} ms; at most {} are allowed", limits.commands.ttl_ms_max());
                return Err(invalid("soft_ttl", problem));
            }
            soft_ms => soft_ms,
        };
        let cost = self.cost.map(|cost| duration("cost", cost)).transpose()?;
        let cost_ms = cost.map_or(0, validate::millis_up);
        let token = token(self.token)?;
        let fill = Fill { key, value, soft_ms, expiry, cost_ms, token, since: None };
        Ok((Command::Fill(fill).into(), request_id(self.request_id)?))
    }

    fn response(answer: ShardAnswer) -> Result<pb::SetResponse, Error> {
        pb::SetRequest::response(answer)
    }
}

impl KeyRequest for pb::ReleaseFillRequest {
    type Response = pb::ReleaseFillResponse;

    fn kind(&self) -> OperationKind {
        OperationKind::ReleaseFill
    }

    fn check(self, limits: &FrontLimits) -> CheckedOne {
        let key = key_of!(limits, release_fill_request, self.key_form);
        let token = TokenAction::Release(token(self.token)?);
        Ok((ShardOp::GetOrFill(GetOrFill { token, ..GetOrFill::new(key) }), None))
    }

    fn response(answer: ShardAnswer) -> Result<pb::ReleaseFillResponse, Error> {
        match answer {
            ShardAnswer::Fill(answer) if *answer == FillAnswer::Released => {
                Ok(pb::ReleaseFillResponse {})
            }
            _ => Err(ShardAnswer::mismatch()),
        }
    }
}

//! The header `traceparent` (<https://www.w3.org/TR/trace-context/#traceparent-header>).

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Traceparent {
    pub trace_id: u128,
    pub parent_id: u64,
    pub is_sampled: bool,
}

impl Traceparent {
    pub fn parse(header: &str) -> Option<Self> {
        let mut fields = header.trim().split('-');
        let mut hex = |digits: usize| {
            let field = fields.next().filter(|field| field.len() == digits)?;
            u128::from_str_radix(field, 16).ok().filter(|_| !field.starts_with('+'))
        };
        let (version, trace_id, parent_id, flags) = (hex(2)?, hex(32)?, hex(16)? as u64, hex(2)?);
        // A later version may append fields.
        let is_known = version != 0xff && (version > 0 || fields.next().is_none());
        let parsed = Traceparent { trace_id, parent_id, is_sampled: flags & 1 == 1 };
        (is_known && trace_id != 0 && parent_id != 0).then_some(parsed)
    }
}

impl std::fmt::Display for Traceparent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "00-{:032x}-{:016x}-0{}",
            self.trace_id,
            self.parent_id,
            u8::from(self.is_sampled)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wellformed_header_is_taken() {
        let (trace, span) = ("4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7");
        let read = |form: &str| Traceparent::parse(&form.replace('T', trace).replace('S', span));
        for good in ["00-T-S-01", " 00-T-S-03\n", "01-T-S-01-more"] {
            assert_eq!(read(good).unwrap().to_string(), format!("00-{trace}-{span}-01"));
        }
        assert!(!read("00-T-S-02").unwrap().is_sampled);
        let (no_trace, no_span) = (format!("00-{:032}-S-01", 0), format!("00-T-{:016}-01", 0));
        for bad in [
            "",
            "00-T-S",
            "00-S-S-01",
            "ff-T-S-01",
            "00-T-S-01-x",
            "00-T-S-+1",
            &no_trace,
            &no_span,
        ] {
            assert_eq!(read(bad), None, "{bad}");
        }
    }
}

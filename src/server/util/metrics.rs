//! Provides the `register!` macro, which lists metrics in a table.

/// Registers a clone of each metric. A row has the form `"name" = metric, "description";`, optionally with `in Unit`
/// after the name. If a function is given, it turns each description into the help text.
macro_rules! register {
    ($registry:ident, { $($rows:tt)+ }) => { register!($registry, String::from, { $($rows)+ }) };
    ($registry:ident, $help:path, { $($name:literal $(in $unit:ident)? = $metric:expr, $description:literal;)+ }) => {{
        $(register!(@row $registry, $name, $help($description), $metric $(, $unit)?);)+
    }};
    (@row $registry:ident, $name:literal, $help:expr, $metric:expr) => {
        $registry.register($name, $help, $metric.clone())
    };
    (@row $registry:ident, $name:literal, $help:expr, $metric:expr, $unit:ident) => {
        $registry.register_with_unit($name, $help, prometheus_client::registry::Unit::$unit, $metric.clone())
    };
}

pub(crate) use register;

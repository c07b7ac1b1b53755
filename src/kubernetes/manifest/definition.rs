//! Converts a CustomResourceDefinition to `v1`. The API server stores them as `v1beta1`, but has not accepted that
//! version since Kubernetes 1.22.

use serde_json::{Map, Value};

use crate::kubernetes::Error;

/// `v1` repeats the shared fields in each version. Those copies may be this many times as large as the stored CRD.
pub(crate) const MAX_GROWTH: usize = 8;
/// The fields that `v1beta1` has once if they are equal in all versions, each with its name in a version of `v1`.
const SHARED_FIELDS: [(&str, &str); 4] = [
    ("additionalPrinterColumns", "additionalPrinterColumns"),
    ("selectableFields", "selectableFields"),
    ("subresources", "subresources"),
    ("validation", "schema"),
];

/// Leaves any other object unchanged.
pub(super) fn convert_to_v1(definition: &mut Value) -> Result<(), Error> {
    if definition["apiVersion"] != "apiextensions.k8s.io/v1beta1" {
        return Ok(());
    }
    definition["apiVersion"] = "apiextensions.k8s.io/v1".into();
    let max_bytes = MAX_GROWTH * definition.to_string().len();
    let Some(Value::Object(spec)) = definition.get_mut("spec") else { return Ok(()) };
    spec.remove("version");
    let shared = SHARED_FIELDS.map(|(old, new)| (new, spec.remove(old)));
    let shared_bytes: usize =
        shared.iter().filter_map(|(name, value)| Some(name.len() + value.as_ref()?.to_string().len())).sum();
    if maps_in(spec, "versions").count() * shared_bytes > max_bytes {
        return Err(Error::TooComplex);
    }
    for version in maps_in(spec, "versions") {
        version.extend(shared.iter().filter_map(|(name, value)| Some(((*name).to_owned(), value.clone()?))));
        for column in maps_in(version, "additionalPrinterColumns") {
            let path = column.remove("JSONPath");
            column.extend(path.map(|path| ("jsonPath".to_owned(), path)));
        }
    }
    if let Some(Value::Object(conversion)) = spec.get_mut("conversion") {
        let moved = [
            ("webhookClientConfig", "clientConfig"),
            ("conversionReviewVersions", "conversionReviewVersions"),
        ];
        let webhook: Map<String, Value> = moved
            .into_iter()
            .filter_map(|(old, new)| Some((new.to_owned(), conversion.remove(old)?)))
            .collect();
        if !webhook.is_empty() {
            conversion.insert("webhook".to_owned(), webhook.into());
        }
    }
    Ok(())
}

fn maps_in<'a>(
    parent: &'a mut Map<String, Value>,
    list: &str,
) -> impl Iterator<Item = &'a mut Map<String, Value>> {
    parent.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut)
}

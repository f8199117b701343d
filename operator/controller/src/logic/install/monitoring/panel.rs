//! Grafana's JSON for the kinds of panels that the dashboard uses.

use serde_json::{Value, json};

/// Replaces `CACHE` in queries.
const SELECTOR: &str = r#"namespace="$namespace",cache="$cache""#;

/// A panel without its id and position.
pub(super) struct Panel(pub(super) Value);

/// The data source that the user has chosen in the dashboard's variable.
pub(super) fn data_source() -> Value {
    json!({ "type": "prometheus", "uid": "${datasource}" })
}

fn legend() -> Value {
    json!({ "showLegend": true, "displayMode": "list", "placement": "bottom", "calcs": [] })
}

fn tooltip() -> Value {
    json!({ "mode": "multi", "sort": "desc" })
}

/// Keeps a coloured stat from being green when it has no data.
fn no_data() -> Value {
    let result = json!({ "text": "No data", "color": "transparent" });
    json!({ "type": "special", "options": { "match": "null+nan", "result": result } })
}

impl Panel {
    fn new(kind: &str, title: &str, unit: &str, options: &Value) -> Self {
        Self(json!({
            "type": kind,
            "title": title,
            "datasource": data_source(),
            "targets": [],
            "options": options,
            "fieldConfig": { "defaults": { "unit": unit }, "overrides": [] },
        }))
    }

    /// A single number, from an instant query. A range query would hide that a cache is gone.
    pub(super) fn stat(title: &str, unit: &str, query: &str) -> Self {
        let options = json!({
            "reduceOptions": { "calcs": ["lastNotNull"] },
            "colorMode": "none",
            "graphMode": "none",
            "justifyMode": "auto",
            "textMode": "value",
            "orientation": "auto",
            "wideLayout": true,
            "showPercentChange": false,
            "percentChangeColorMode": "standard",
        });
        Self::new("stat", title, unit, &options).target(query, json!({ "instant": true, "range": false }))
    }

    /// A time series panel.
    pub(super) fn graph(title: &str, unit: &str) -> Self {
        let mut panel = Self::new("timeseries", title, unit, &json!({ "legend": legend(), "tooltip": tooltip() }));
        panel.defaults()["min"] = json!(0);
        panel.defaults()["color"] = json!({ "mode": "palette-classic" });
        panel.defaults()["custom"] = json!({ "lineWidth": 1, "fillOpacity": 10, "showPoints": "never" });
        panel
    }

    /// A timeline with a red bar wherever a series exists.
    pub(super) fn timeline(title: &str) -> Self {
        let mut options = json!({ "showValue": "never", "rowHeight": 0.8, "legend": legend(), "tooltip": tooltip() });
        options["legend"]["showLegend"] = json!(false);
        let mut panel = Self::new("state-timeline", title, "none", &options);
        panel.defaults()["color"] = json!({ "mode": "fixed", "fixedColor": "red" });
        panel.defaults()["noValue"] = json!("None");
        panel
    }

    /// A bar for each value of the label `nodes`, in numeric order. The two queries must have no value in common.
    pub(super) fn bars_by_size(title: &str, present: &str, others: &str) -> Self {
        let options = json!({
            "xField": "nodes",
            "orientation": "vertical",
            "xTickLabelRotation": 0,
            "xTickLabelMaxLength": 0,
            "stacking": "normal",
            "showValue": "auto",
            "barWidth": 0.9,
            "groupWidth": 0.7,
            "fullHighlight": false,
            "legend": legend(),
            "tooltip": tooltip(),
        });
        let table = json!({ "instant": true, "range": false, "format": "table" });
        let mut panel =
            Self::new("barchart", title, "percentunit", &options).target(present, table.clone()).target(others, table);
        panel.defaults()["min"] = json!(0);
        panel.defaults()["color"] = json!({ "mode": "palette-classic" });
        let convert = |to: &str| {
            let conversion = json!({ "targetField": "nodes", "destinationType": to });
            json!({ "id": "convertFieldType", "options": { "conversions": [conversion] } })
        };
        let names = json!({ "Value #A": "current number of pods", "Value #B": "other numbers of pods" });
        // Labels are strings, so 10 would come before 2. The chart's axis needs strings again.
        panel.0["transformations"] = json!([
            { "id": "merge", "options": {} },
            convert("number"),
            { "id": "sortBy", "options": { "sort": [{ "field": "nodes" }] } },
            convert("string"),
            { "id": "organize", "options": { "excludeByName": { "Time": true }, "renameByName": names } },
        ]);
        panel
    }

    /// Adds a query over the time range. `legend` may name labels, as in `{{pod}}`.
    pub(super) fn series(self, legend: &str, query: &str) -> Self {
        self.target(query, json!({ "legendFormat": legend, "range": true }))
    }

    pub(super) fn help(mut self, text: &str) -> Self {
        self.0["description"] = json!(text);
        self
    }

    /// Stacks the series, for values that add up to a total.
    pub(super) fn stacked(mut self) -> Self {
        self.defaults()["custom"]["stacking"] = json!({ "mode": "normal" });
        self
    }

    /// Colors a stat green below `value`, and red from `value` upward.
    pub(super) fn red_from(mut self, value: f64) -> Self {
        self.0["options"]["colorMode"] = json!("background");
        let steps = json!([{ "color": "green", "value": null }, { "color": "red", "value": value }]);
        self.defaults()["thresholds"] = json!({ "mode": "absolute", "steps": steps });
        self.defaults()["mappings"] = json!([no_data()]);
        self
    }

    /// Shows a stat's 1 as a green "Yes", and its 0 as a red "No".
    pub(super) fn yes_or_no(mut self) -> Self {
        self.0["options"]["colorMode"] = json!("background");
        let words = json!({ "0": { "text": "No", "color": "red" }, "1": { "text": "Yes", "color": "green" } });
        self.defaults()["mappings"] = json!([no_data(), { "type": "value", "options": words }]);
        self
    }

    fn defaults(&mut self) -> &mut Value {
        &mut self.0["fieldConfig"]["defaults"]
    }

    fn target(mut self, query: &str, mut target: Value) -> Self {
        if let Some(targets) = self.0["targets"].as_array_mut() {
            target["refId"] = json!(char::from(b'A' + targets.len() as u8));
            target["expr"] = json!(query.replace("CACHE", SELECTOR));
            target["datasource"] = data_source();
            targets.push(target);
        }
        self
    }
}

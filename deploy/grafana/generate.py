#!/usr/bin/env python3
"""Writes dashboards/NAME.json for each panels/NAME.toml. tests/monitoring/README.md describes the format."""

import argparse
import json
import string
import sys
import tomllib
import zlib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Json = dict[str, Any]

HERE = Path(__file__).resolve().parent
# Of Grafana's classic dashboard model.
SCHEMA_VERSION = 42
DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
GRID_WIDTH = 24
# By type of panel: the most panels on one line, and their height.
LAYOUT = {"stat": (8, 4), "timeseries": (3, 8), "table": (2, 7)}


@dataclass
class Panel:
    title: str
    description: str
    query: dict[str, str]
    """PromQL by legend."""
    type: str = "timeseries"
    unit: str = "short"
    stack: bool = False
    red_from: float | None = None
    red_below: float | None = None

    def __post_init__(self) -> None:
        if self.type not in LAYOUT:
            raise ValueError(f"{self.title}: type is {self.type}, but must be one of {', '.join(LAYOUT)}")
        if not self.query or any("$scope" not in query for query in self.query.values()):
            raise ValueError(f"{self.title}: each query needs $scope, or it would mix clusters")


@dataclass
class Dashboard:
    title: str
    description: str
    row: dict[str, list[Json]] = field(default_factory=dict)
    per_node: bool = False


def thresholds(panel: Panel) -> Json:
    steps: list[tuple[float | None, str]] = [(None, "text")]
    if panel.red_from is not None:
        steps = [(None, "green"), (panel.red_from, "red")]
    elif panel.red_below is not None:
        steps = [(None, "red"), (panel.red_below, "green")]
    return {"mode": "absolute", "steps": [{"value": value, "color": color} for value, color in steps]}


def visualization(panel: Panel) -> Json:
    defaults: Json = {"unit": panel.unit}
    model: Json = {"fieldConfig": {"defaults": defaults, "overrides": []}}
    if panel.type == "stat":
        defaults |= {"color": {"mode": "thresholds"}, "thresholds": thresholds(panel)}
        model["options"] = {"colorMode": "value", "graphMode": "none", "reduceOptions": {"calcs": ["lastNotNull"]}}
    elif panel.type == "table":
        defaults["noValue"] = "none"
        model["options"] = {"showHeader": True, "cellHeight": "sm"}
        model["transformations"] = [{"id": "organize", "options": {"excludeByName": {"Time": True, "Value": True}}}]
    else:
        custom: Json = {"fillOpacity": 40 if panel.stack else 0, "showPoints": "auto"}
        custom["stacking"] = {"mode": "normal" if panel.stack else "none", "group": "A"}
        defaults |= {"min": 0, "color": {"mode": "palette-classic"}, "custom": custom}
        model["options"] = {
            "legend": {"showLegend": True, "displayMode": "list", "placement": "bottom", "calcs": []},
            "tooltip": {"mode": "multi", "sort": "desc"},
        }
    return model


def panel_model(panel: Panel, scope: str) -> Json:
    # A range query would let a stat show the last value of a node that is down.
    instant = panel.type != "timeseries"
    targets = [
        {
            "refId": string.ascii_uppercase[at],
            "datasource": DATASOURCE,
            "editorMode": "code",
            "expr": query.strip().replace("$scope", scope),
            "legendFormat": legend,
            "format": "table" if panel.type == "table" else "time_series",
            "instant": instant,
            "range": not instant,
        }
        for at, (legend, query) in enumerate(panel.query.items())
    ]
    model = {"type": panel.type, "title": panel.title, "description": panel.description, "datasource": DATASOURCE}
    return model | {"targets": targets} | visualization(panel)


def lines(panels: list[Panel]) -> list[list[Panel]]:
    """Neighbours of one type share a line until it is full."""
    found: list[list[Panel]] = []
    for panel in panels:
        if not found or found[-1][0].type != panel.type or len(found[-1]) == LAYOUT[panel.type][0]:
            found.append([])
        found[-1].append(panel)
    return found


def grid(rows: dict[str, list[Json]], scope: str) -> list[Json]:
    models: list[Json] = []
    y = 0
    for title, panels in rows.items():
        position = {"x": 0, "y": y, "w": GRID_WIDTH, "h": 1}
        models.append({"type": "row", "title": title, "collapsed": False, "panels": [], "gridPos": position})
        y += 1
        for line in lines([Panel(**panel) for panel in panels]):
            height = LAYOUT[line[0].type][1]
            for at, panel in enumerate(line):
                left, right = GRID_WIDTH * at // len(line), GRID_WIDTH * (at + 1) // len(line)
                models.append(panel_model(panel, scope) | {"gridPos": {"x": left, "y": y, "w": right - left, "h": height}})
            y += height
    by_id: dict[int, Json] = {}
    for model in models:
        # Links to a panel hold its id, so a new panel must not shift the others.
        model["id"] = zlib.crc32(f"{model['type']} {model['title']}".encode()) % 1_000_000 + 1
        if by_id.setdefault(model["id"], model) is not model:
            raise ValueError(f"{model['title']}: has the same id as {by_id[model['id']]['title']}; change a title")
    return models


def variable(name: str, label: str, series: str) -> Json:
    query = f"label_values({series}, {name})"
    on_time_range_change, alphabetical, label_values = 2, 1, 1
    return {
        "type": "query",
        "name": name,
        "label": label,
        "datasource": DATASOURCE,
        "definition": query,
        "query": {"qryType": label_values, "query": query, "refId": name},
        "refresh": on_time_range_change,
        "sort": alphabetical,
    }


def dashboard_model(name: str, dashboard: Dashboard) -> Json:
    scope = 'job="$job"'
    variables: list[Json] = [
        {"type": "datasource", "name": "datasource", "label": "Data source", "query": "prometheus", "refresh": 1},
        variable("job", "Cluster", "raftcache_build_info"),
    ]
    if dashboard.per_node:
        variables.append(variable("instance", "Node", f"up{{{scope}}}"))
        scope += ', instance="$instance"'
    starts = {
        "name": "Node starts",
        "datasource": DATASOURCE,
        "enable": True,
        "iconColor": "orange",
        "expr": f"process_start_time_seconds{{{scope}}} * 1000",
        "useValueForTime": True,
        "titleFormat": "{{instance}} started",
    }
    return {
        "uid": f"raftcache-{name}",
        "title": f"raftcache / {dashboard.title}",
        "description": dashboard.description,
        "tags": ["raftcache"],
        "schemaVersion": SCHEMA_VERSION,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "links": [{"type": "dashboards", "title": "raftcache", "tags": ["raftcache"], "includeVars": True, "keepTime": True}],
        "annotations": {"list": [starts]},
        "templating": {"list": variables},
        "panels": grid(dashboard.row, scope),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a dashboard is out of date")
    check = parser.parse_args().check
    for source in sorted(HERE.glob("panels/*.toml")):
        try:
            model = dashboard_model(source.stem, Dashboard(**tomllib.loads(source.read_text(encoding="utf-8-sig"))))
        except (TypeError, ValueError) as error:
            sys.exit(f"{source}: {error}")
        text, target = json.dumps(model, indent=2) + "\n", HERE / "dashboards" / f"{source.stem}.json"
        if not check:
            target.write_text(text)
        elif not target.exists() or target.read_text() != text:
            sys.exit(f"{target} is out of date: run make dashboards")


if __name__ == "__main__":
    main()

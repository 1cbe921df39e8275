#!/usr/bin/env bash
# Checks the running demo of grafana/docker-compose.yml: Grafana's home page is the dashboard, and a panel of it shows the load.
set -euo pipefail
grafana=http://localhost:3000

# Prints the request that a browser sends for a panel of the home page, with all values of the variables selected.
request_of_panel() {
  curl -fsS --max-time 10 "$grafana/api/dashboards/home" | jq --exit-status --arg title "$1" '
    .dashboard
    | (.templating.list[] | select(.type == "datasource") | .current.value) as $source
    | .panels[] | select(.title == $title) | .targets[0]
    | .datasource.uid = $source
    | .expr |= gsub("[$](job|instance|prefix)"; ".+")
    | {from: "now-5m", to: "now", queries: [. + {intervalMs: 5000, maxDataPoints: 100}]}'
}

answer=
while [ "$SECONDS" -lt 120 ]; do
  if request=$(request_of_panel "Acquisition rate") &&
    answer=$(curl -sS --max-time 10 --json "$request" "$grafana/api/ds/query") &&
    prefixes=$(jq --compact-output '
      [.results.A.frames[] | select(any(.data.values[1][]?; . > 0)) | .schema.fields[1].labels.prefix] | sort' <<<"$answer") &&
    [ "$prefixes" = '["billing/","jobs/","search/"]' ]; then
    echo "Grafana shows grants for $prefixes"
    exit 0
  fi
  sleep 2
done
echo "check-demo: Grafana does not show the whole load after two minutes. Its last answer: $answer" >&2
exit 1

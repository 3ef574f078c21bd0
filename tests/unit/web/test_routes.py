"""The table of routes and its reference. `python -m tests.unit.web.test_routes` updates docs/rest.md."""

import json
from pathlib import Path

from tiflow.framework.port import RESERVED_ROUTES
from tiflow.web import openapi
from tiflow.web.routes import ROUTES

PAGE = Path(__file__).parents[3] / "docs" / "rest.md"
HEAD = "| route | role | what it does | query | body | further errors |\n|---|---|---|---|---|---|\n"


def current_page() -> str:
    def names(kind: type | None) -> str:
        return ", ".join(f"`{name}`" for name in kind.__struct_fields__) if kind else ""

    text = PAGE.read_text().partition(HEAD)[0] + HEAD
    for route in ROUTES:
        body = "[a job](#submit-a-job)" if isinstance(route.body, tuple) else names(route.body)
        errors = ", ".join(map(str, route.errors))
        cells = f"`{route.method} {route.path}`", route.role, route.summary, names(route.query), body, errors
        text += f"| {' | '.join(cells)} |\n"
    return text


def test_the_docs_list_all_routes():
    assert PAGE.read_text() == current_page(), __doc__


def test_the_document_has_an_operation_with_its_own_id_for_each_route():
    paths = openapi.document()["paths"].values()
    assert len({operation["operationId"] for path in paths for operation in path.values()}) == len(ROUTES)


def test_each_array_has_a_schema_for_its_items_as_generators_of_clients_require():
    nodes = []
    json.loads(json.dumps(openapi.document()), object_hook=lambda node: nodes.append(node) or node)
    assert {type(node.get("items")) for node in nodes if node.get("type") == "array"} == {dict}


def test_no_route_hides_one_of_a_job_master():
    assert {route.path.split("/")[2] for route in ROUTES if route.path.startswith("jobs/{id}/")} <= RESERVED_ROUTES


if __name__ == "__main__":
    PAGE.write_text(current_page())

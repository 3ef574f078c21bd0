// Shows the panel that a plug-in provides for a job type. See tiflow/web/panels.py.
import { html, useEffect, useErrorBoundary, useState } from "../vendor/preact.js";
import { Note } from "../ui.js";

const TYPES = document.documentElement.dataset.panels.split(" ");

function LoadedPanel({ job }) {
  const [renderError] = useErrorBoundary();
  const [{ View, loadError }, setLoaded] = useState({});
  useEffect(() => {
    import(`../panels/${job.type}.js`).then(
      (module) => setLoaded({ View: module.default }),
      (error) => setLoaded({ loadError: error }),
    );
  }, []);
  const error = loadError ?? renderError;
  if (error) return html`<${Note}>The panel for ${job.type} jobs has failed: ${String(error)}<//>`;
  return View && html`<${View} job=${job} />`;
}

export const Panel = ({ job }) => TYPES.includes(job.type) && html`<${LoadedPanel} key=${job.type} job=${job} />`;

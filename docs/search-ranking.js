// How the search of the site ranks pages. The weights are the defaults of Sphinx. Among equally good matches, the list
// of other systems' terms comes first, then the pages that explain a subject, and then the reference and the runbooks.
var Scorer = {
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
  score: ([page, , , , score]) => {
    if (page === "reference/terms") return score + 4;
    if (/^(start|guides|concepts)\//.test(page)) return score + 3;
    return score;
  },
};

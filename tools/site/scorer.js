// Ranks search results. Sphinx gives every page that contains the words the same score, and lists those pages by title.
var Scorer = {
  score: ([page, , anchor, , score]) => {
    if (page === "troubleshooting") return score + 2;
    if (["architecture", "changelog", "contributing", "format", "reliability"].includes(page)) return score / 4;
    return page.startsWith("api/") && !anchor ? score - 1 : score;
  },

  // Sphinx's default weights, which a custom scorer has to repeat.
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
};

// Ranks search results. Sphinx scores a page by its best word alone, so most results of a longer query would tie.
var Scorer = {
  // Sphinx's own weights, which a custom scorer must define.
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  // Add points for each word of the query in the page's title, and in its best heading. Link the result to that heading.
  score(result) {
    const [page, , anchor, , score] = result;
    const stemmer = new Stemmer();
    const stems = (text) => splitQuery(text.toLowerCase()).map((word) => stemmer.stemWord(word));
    const query = new Set(stems(new URLSearchParams(location.search).get("q")));
    const matches = (text) => new Set(stems(text).filter((stem) => query.has(stem) && !stopwords.has(stem))).size;

    const { docnames, titles, alltitles } = Search._index;
    const number = docnames.indexOf(page);
    const inTitle = matches(titles[number]);
    let best = inTitle;
    for (const [heading, places] of Object.entries(alltitles)) {
      const place = places.find(([owner]) => owner === number);
      if (!place || matches(heading) <= best) continue;
      best = matches(heading);
      if (!anchor) {
        result[1] = `${titles[number]} > ${heading}`;
        result[2] = `#${place[1]}`;
      }
    }
    const total = score + 5 * inTitle + 10 * best;
    // Most readers use Rostra, and do not develop it.
    return /^docs\/(internals|contributing)\//.test(page) ? total / 2 : total;
  },
};

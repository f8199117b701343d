// Draws the Mermaid diagrams of the documentation site in the colours of its theme.
// The script that mdbook-mermaid provides for this fails with mdBook 0.5.
(() => {
  const page = document.documentElement;
  const isDark = () => page.matches(".ayu, .navy, .coal");
  const drawnDark = isDark();
  mermaid.initialize({ startOnLoad: true, theme: drawnDark ? "dark" : "default" });

  // Drawing replaces the source of a diagram, so other colours need a reload.
  new MutationObserver(() => {
    if (isDark() !== drawnDark && document.querySelector(".mermaid")) location.reload();
  }).observe(page, { attributeFilter: ["class"] });
})();

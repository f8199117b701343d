// Updates the page in place, so that focus and selected text survive. Text only ever goes into `textContent`.

export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Gives `parent` one copy of a template for each item, and calls `fill(row, item)`. */
export function setRows(parent, templateId, items, fill) {
  const template = document.getElementById(templateId).content.firstElementChild;
  while (parent.children.length > items.length) parent.lastElementChild.remove();
  while (parent.children.length < items.length) parent.append(template.cloneNode(true));
  items.forEach((item, index) => fill(parent.children[index], item));
}

/** Sets the text of descendants by their class. */
export function setFields(parent, fields) {
  for (const [name, text] of Object.entries(fields)) setText(parent.querySelector(`.${name}`), text);
}

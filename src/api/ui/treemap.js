// The squarified layout of a treemap (Bruls, Huizing and van Wijk, 2000).

/** @typedef {{ x: number, y: number, width: number, height: number }} Box */

/** Divides a rectangle. @param {number[]} weights Positive, and best the largest first. @param {number} width @param {number} height */
export function squarify(weights, width, height) {
  const sum = (/** @type {number[]} */ some) => some.reduce((a, b) => a + b, 0);
  const scale = (width * height) / sum(weights);
  const areas = weights.map((weight) => weight * scale);
  /** @type {Box[]} */
  const boxes = [];
  const free = { x: 0, y: 0, width, height };
  while (areas.length) {
    // A strip along the shorter side takes boxes while that makes its worst one more square.
    const side = Math.min(free.width, free.height);
    const worst = (/** @type {number} */ length) => {
      const strip = areas.slice(0, length);
      const square = (sum(strip) / side) ** 2;
      return Math.max(Math.max(...strip) / square, square / Math.min(...strip));
    };
    let length = 1;
    while (length < areas.length && worst(length + 1) <= worst(length)) length++;
    const strip = areas.splice(0, length);
    const [thickness, isColumn] = [sum(strip) / side, free.width >= free.height];
    let offset = 0;
    for (const area of strip) {
      const extent = area / thickness;
      if (isColumn) boxes.push({ x: free.x, y: free.y + offset, width: thickness, height: extent });
      else boxes.push({ x: free.x + offset, y: free.y, width: extent, height: thickness });
      offset += extent;
    }
    free[isColumn ? "x" : "y"] += thickness;
    free[isColumn ? "width" : "height"] -= thickness;
  }
  return boxes;
}

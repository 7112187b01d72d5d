package top

import (
	"cmp"
	"slices"
	"strings"
)

const (
	// pageMapAspect is the treemap's width over its height on a wide screen. Another shape stretches all tiles alike.
	pageMapAspect = 2.2
	// leastTile is the least share of the treemap that gets a tile of its own. It bounds the size of the page.
	leastTile = 1.0 / 4000
)

// box is a rectangle.
type box struct{ X, Y, W, H float64 }

// tile is a rectangle of the treemap.
//
// Invariant: the tiles of one parent fill it, and do not overlap. So each tile's share of the treemap is its share of the bytes.
type tile struct {
	Space
	Box   box     // in shares of the parent's width and height
	Label string  // the prefix without the parent's, or without Kubernetes' root
	Rest  bool    // the tile stands for all parts of the parent that have no tile
	Old   float64 // the share of old bytes
	Tiles []tile
}

// weight returns the bytes that decide the area of a tile.
func weight(s Space) int64 { return s.Bytes + s.OldBytes }

// tiles divides a rectangle among the parts of s. The whole treemap is pageMapAspect wide and 1 high.
func tiles(s Space, in box) []tile {
	if weight(s) <= 0 {
		return nil
	}
	var parts []tile
	rest := tile{Space: Space{Prefix: s.Prefix, Keys: s.Keys, Bytes: s.Bytes, OldBytes: s.OldBytes}, Label: "others", Rest: true}
	for _, c := range s.Children {
		if in.W*in.H*float64(weight(c))/float64(weight(s)) < leastTile*pageMapAspect {
			continue
		}
		label := strings.TrimPrefix(string(c.Prefix), string(cmp.Or(s.Prefix, "/registry/")))
		parts = append(parts, tile{Space: c, Label: prefixText(cmp.Or(Name(label), c.Prefix))})
		rest.Keys, rest.Bytes, rest.OldBytes = rest.Keys-c.Keys, rest.Bytes-c.Bytes, rest.OldBytes-c.OldBytes
	}
	slices.SortStableFunc(parts, func(a, b tile) int { return cmp.Compare(weight(b.Space), weight(a.Space)) })
	if weight(rest.Space) > 0 {
		parts = append(parts, rest)
	}
	areas := make([]float64, len(parts))
	for i, t := range parts {
		areas[i] = in.W * in.H * float64(weight(t.Space)) / float64(weight(s))
	}
	for i, b := range squarify(areas, box{W: in.W, H: in.H}) {
		t := &parts[i]
		t.Box = box{b.X / in.W, b.Y / in.H, b.W / in.W, b.H / in.H}
		t.Old = float64(t.OldBytes) / float64(weight(t.Space))
		if len(t.Children) == 0 {
			continue
		}
		if inner := tiles(t.Space, b); len(inner) > 0 && !inner[0].Rest {
			t.Tiles = inner
		}
	}
	return parts
}

// squarify divides free into rectangles with the given areas, which must be positive and add up to the area of free.
// It fills a strip along the shorter side for as long as that makes the strip's rectangles more square.
func squarify(areas []float64, free box) []box {
	var boxes []box
	for len(areas) > 0 {
		side := min(free.W, free.H)
		n, sum := 1, areas[0]
		for n < len(areas) && worstAspect(areas[:n+1], sum+areas[n], side) <= worstAspect(areas[:n], sum, side) {
			n, sum = n+1, sum+areas[n]
		}
		depth, at, upright := sum/side, 0.0, free.W >= free.H
		for _, area := range areas[:n] {
			length := area / depth
			if upright {
				boxes = append(boxes, box{free.X, free.Y + at, depth, length})
			} else {
				boxes = append(boxes, box{free.X + at, free.Y, length, depth})
			}
			at += length
		}
		if upright {
			free.X, free.W = free.X+depth, free.W-depth
		} else {
			free.Y, free.H = free.Y+depth, free.H-depth
		}
		areas = areas[n:]
	}
	return boxes
}

// worstAspect returns the ratio of the sides of the least square rectangle in a strip.
func worstAspect(areas []float64, sum, side float64) float64 {
	square := sum / side * sum / side
	return max(slices.Max(areas)/square, square/slices.Min(areas))
}

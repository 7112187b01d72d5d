package top

import (
	"bufio"
	"cmp"
	_ "embed"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	g "maragu.dev/gomponents"
	h "maragu.dev/gomponents/html"
)

// WriteHTML writes r as one page that needs no other file, and has no scripts.
func WriteHTML(w io.Writer, r *Report) error {
	buffered := bufio.NewWriter(w)
	if err := newPage(r).document().Render(buffered); err != nil {
		return err
	}
	return buffered.Flush()
}

// page is a report and the figures that only the HTML page needs.
type page struct {
	*Report
	Facts   []fact
	Used    float64 // the share of the quota, at most 1
	Tiles   []tile
	Rows    []spaceRow
	Charts  []chart
	Charted []Writes // the prefixes that the charts show by name
	colors  []Name
}

func newPage(r *Report) *page {
	p := &page{Report: r, Facts: head(r), Charted: charted(r)}
	if r.Store.QuotaBytes > 0 {
		p.Used = min(1, float64(r.Store.Bytes)/float64(r.Store.QuotaBytes))
	}
	p.chooseColors()
	p.Tiles = tiles(r.Space, box{W: pageMapAspect, H: 1})
	p.addRows(r.Space, 0)
	if len(r.Total.Series) > 1 {
		p.Charts = []chart{
			p.chart("Writes a second", func(r Rate) float64 { return r.Writes }, formatRate),
			p.chart("Bytes a second", func(r Rate) float64 { return r.Bytes }, formatBytes[float64]),
		}
	}
	return p
}

const (
	// pageColors is the number of the classes c1, c2 and so on in html.css. c0 is gray.
	pageColors = 8
	// pageBands is the number of prefixes that a chart shows by name.
	pageBands = 5
)

// charted returns the prefixes with the largest shares of the charts. A prefix that is quiet now may be among them.
func charted(r *Report) []Writes {
	sum := func(w Writes) (all Rate) {
		for _, point := range w.Series {
			all.Writes, all.Bytes = all.Writes+point.Writes, all.Bytes+point.Bytes
		}
		return all
	}
	total := sum(r.Total)
	part := func(w Writes) float64 {
		own := sum(w)
		return max(own.Writes/max(1, total.Writes), own.Bytes/max(1, total.Bytes))
	}
	sorted := slices.SortedStableFunc(slices.Values(r.Writes), func(a, b Writes) int { return cmp.Compare(part(b), part(a)) })
	return sorted[:min(len(sorted), pageBands)]
}

// chooseColors gives colors to the charted prefixes, and the remaining ones to the largest prefixes.
func (p *page) chooseColors() {
	for _, w := range p.Charted {
		p.colors = append(p.colors, w.Prefix)
	}
	for _, s := range p.Space.Children {
		if len(p.colors) < pageColors && !slices.Contains(p.colors, s.Prefix) {
			p.colors = append(p.colors, s.Prefix)
		}
	}
}

// color returns the class that colors a prefix everywhere on the page.
func (p *page) color(prefix Name) string { return fmt.Sprint("c", slices.Index(p.colors, prefix)+1) }

// spaceRow is a row of the table of space.
type spaceRow struct {
	Space
	Depth int
	Share float64 // of the whole space
}

// addRows lists the parts of s. Below the first level it lists only parts that take a hundredth of the whole space.
func (p *page) addRows(s Space, depth int) {
	for _, c := range s.Children {
		share := float64(weight(c)) / float64(max(1, weight(p.Space)))
		if depth == 0 || share >= 0.01 {
			p.Rows = append(p.Rows, spaceRow{c, depth, share})
			p.addRows(c, depth+1)
		}
	}
}

// chart is a graph of stacked bands. Its x counts the points of a series, and its y runs from 0 at the top to 100.
type chart struct {
	Title     string
	Top, Half string // the labels of the y axis
	Width     int
	Seconds   float64
	Bands     []band // the highest first: each covers the lower part of the one before
}

type band struct {
	Color, Points string
	Name          string
}

func (p *page) chart(title string, of func(Rate) float64, format func(float64) string) chart {
	n := len(p.Total.Series)
	peak := of(slices.MaxFunc(p.Total.Series, func(a, b Rate) int { return cmp.Compare(of(a), of(b)) }))
	top := axisTop(peak)
	c := chart{Title: title, Top: format(top), Half: format(top / 2), Width: n - 1, Seconds: float64(n-1) * p.StepSeconds}
	heights := make([]float64, n)
	outline := func() string {
		var b strings.Builder
		for x, h := range heights {
			fmt.Fprintf(&b, "%d,%.2f ", x, 100-100*h/top)
		}
		return fmt.Sprintf("%s%d,100 0,100", &b, n-1)
	}
	for _, w := range p.Charted {
		for x, r := range w.Series[:min(n, len(w.Series))] {
			heights[x] += of(r)
		}
		c.Bands = append(c.Bands, band{p.color(w.Prefix), outline(), prefixText(w.Prefix)})
	}
	for x, r := range p.Total.Series {
		heights[x] = of(r)
	}
	c.Bands = append(c.Bands, band{"c0", outline(), "other prefixes"})
	slices.Reverse(c.Bands)
	return c
}

// axisTop returns a round number that is at least peak, and whose half is a whole number.
func axisTop(peak float64) float64 {
	for scale := 1.0; ; scale *= 10 {
		for _, step := range []float64{2, 4, 6, 8, 10} {
			if !(step*scale < peak) { // also ends the loop for NaN
				return step * scale
			}
		}
	}
}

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

// The page is a tree of nodes, and the library escapes every text and every value of an attribute. Two rules keep that safe:
// only the style sheet may be raw, and no text of the report may be part of a style or a URL.
//
// html/template is not used because it would stop the linker from removing unused methods from the whole binary.

//go:embed html.css
var styleSheet string

func (p *page) document() g.Node {
	return h.Doctype(h.HTML(h.Lang("en"),
		h.Head(
			h.Meta(h.Charset("utf-8")),
			h.Meta(g.Attr("http-equiv", "Content-Security-Policy"),
				h.Content("default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'")),
			h.Meta(h.Name("viewport"), h.Content("width=device-width, initial-scale=1")),
			h.TitleEl(g.Textf("keelson top, %s UTC", p.Time.UTC().Format(time.DateTime))),
			h.StyleEl(g.Raw(styleSheet)),
		),
		h.Body(
			p.heading(),
			p.findings(),
			g.If(len(p.Facts) > 0, p.factsSection()),
			h.Section(h.ID("space"), h.H2(g.Text("Space")), p.treemap()),
			h.Section(h.ID("writes"), h.H2(g.Text("Writes")), p.writes(), p.hotKeys()),
			h.Section(h.ID("who"), h.H2(g.Text("Who")), p.clients(), p.managers()),
			g.If(len(p.Rows) > 0, h.Section(h.ID("prefixes"), h.H2(g.Text("Space by prefix")), p.spaceTable())),
			dimParagraph(g.Text("This page has the names of keys, fields and clients, but no values. It loads nothing, and runs no scripts.")),
		),
	))
}

func (p *page) heading() g.Node {
	bdi := func(n Name) g.Node { return g.El("bdi", g.Text(n.String())) }
	return g.Group{
		h.H1(g.Text("keelson top"), g.If(p.Prefix != "", g.Group{g.Text(" "), nameCode(p.Prefix)})),
		dimParagraph(
			g.Textf("%s UTC", p.Time.UTC().Format(time.DateTime)),
			g.If(p.Store.Revision != 0, g.Textf(" · revision %d", p.Store.Revision)),
			g.Map(p.Servers, func(s Server) g.Node {
				return g.Group{
					g.Text(" · "),
					g.If(s.Name != "", g.Group{bdi(s.Name), g.Text(" at ")}),
					bdi(s.Endpoint),
					g.If(s.Error != "", g.Text(" (not counted)")),
				}
			}),
		),
	}
}

func (p *page) findings() g.Node {
	if len(p.Findings) == 0 && len(p.Notes) == 0 && !p.Restricted {
		return h.P(h.Class("good"), g.Text("No problem was found."))
	}
	return g.Group{
		g.Map(p.Findings, func(f Finding) g.Node {
			return h.Div(h.Class("finding"), h.P(g.Text(f.Text)), g.If(f.Command != "", h.Code(g.Text(f.Command))))
		}),
		g.Map(p.Notes, func(note string) g.Node { return h.P(h.Class("note"), g.Text(note)) }),
	}
}

func (p *page) factsSection() g.Node {
	return h.Section(
		h.Dl(g.Map(p.Facts, func(f fact) g.Node { return h.Div(h.Dt(g.Text(f.Label)), h.Dd(g.Text(f.Value))) })),
		g.If(p.Store.QuotaBytes != 0, h.Div(h.Class("bar c2"), h.Title("The store's share of its quota"), barFilling(p.Used))),
	)
}

func (p *page) treemap() g.Node {
	if len(p.Tiles) == 0 {
		return dimParagraph(g.Text("There are no keys."))
	}
	return g.Group{
		dimParagraph(
			g.Textf("Current keys take %s, and old versions %s. ", formatBytes(p.Space.Bytes), formatBytes(p.Space.OldBytes)),
			g.Text("An area shows both. Its striped part is old. "),
			h.A(h.Href("#prefixes"), g.Text("The last table")), g.Text(" has the figures."),
		),
		h.Div(h.Class("map"), h.Role("img"), h.Aria("label", "A treemap of the space."), g.Map(p.Tiles, func(t tile) g.Node {
			color := p.color(t.Prefix)
			if t.Rest {
				color = "c0"
			}
			return t.node("tile "+color, h.B(g.Text(t.Label)), g.Text(formatBytes(weight(t.Space))))
		})),
	}
}

// node returns the tile with the tiles inside it. Only the innermost tiles have a striped part.
func (t tile) node(class string, label ...g.Node) g.Node {
	title := fmt.Sprintf("%s\nkeys: %d, live: %s, old: %s", t.Prefix, t.Keys, formatBytes(t.Bytes), formatBytes(t.OldBytes))
	if t.Rest {
		title = "others in " + title
	}
	place := fmt.Sprintf("left: %s; top: %s; width: %s; height: %s", percent(t.Box.X), percent(t.Box.Y), percent(t.Box.W), percent(t.Box.H))
	return h.Div(h.Class(class), h.Style(place), h.Title(title),
		g.Map(t.Tiles, func(inner tile) g.Node { return inner.node("tile", g.Text(inner.Label)) }),
		g.If(len(t.Tiles) == 0 && t.OldBytes != 0, h.Div(h.Class("old"), h.Style("height: "+percent(t.Old)))),
		h.Div(h.Class("label"), g.Group(label)),
	)
}

func (p *page) writes() g.Node {
	if len(p.Writes) == 0 {
		return dimParagraph(g.Text("There were no writes in the last minutes."))
	}
	return g.Group{
		dimParagraph(g.Textf("The tables show averages over the last %s. All prefixes together: %s writes and %s a second.",
			formatSeconds(p.WindowSeconds), formatRate(p.Total.Writes), formatBytes(p.Total.Bytes))),
		h.Div(h.Class("charts"), g.Map(p.Charts, p.chartNode)),
		g.If(len(p.Charts) > 0, h.Div(h.Class("legend"),
			g.Map(p.Charted, func(w Writes) g.Node { return h.Span(colorDot(p.color(w.Prefix)), prefixCode(w.Prefix)) }),
			h.Span(colorDot("c0"), g.Text("other prefixes")),
		)),
		htmlTable(
			h.Tr(textHeads("Prefix"), numberHeads("Writes/s", "Bytes/s", "New keys/s"), textHeads("Field managers")),
			g.Map(p.Writes, func(w Writes) g.Node {
				return h.Tr(
					h.Td(colorDot(p.color(w.Prefix)), prefixCode(w.Prefix)),
					numberCells(formatRate(w.Writes), formatBytes(w.Bytes), formatRate(w.NewKeys)),
					managersCell(w.Managers, w.ManagersNote),
				)
			}),
		),
	}
}

func (p *page) chartNode(c chart) g.Node {
	span := func(text string) g.Node { return h.Span(g.Text(text)) }
	return h.Div(h.H3(g.Text(c.Title)), h.Div(h.Class("chart"),
		h.Div(h.Class("y"), span(c.Top), span(c.Half), span("0")),
		h.SVG(g.Attr("viewBox", fmt.Sprintf("0 0 %d 100", c.Width)), g.Attr("preserveAspectRatio", "none"), h.Role("img"), h.Aria("label", c.Title),
			g.El("path", g.Attr("d", fmt.Sprintf("M0 0H%[1]dM0 50H%[1]dM0 100H%[1]d", c.Width))),
			g.Map(c.Bands, func(b band) g.Node {
				return g.El("polygon", h.Class(b.Color), g.Attr("points", b.Points), h.TitleEl(g.Text(b.Name)))
			}),
		),
		h.Div(h.Class("x"), span(formatSeconds(c.Seconds)+" before"), span(p.Time.UTC().Format(time.TimeOnly))),
	))
}

func (p *page) hotKeys() g.Node {
	if len(p.HotKeys) == 0 {
		return nil
	}
	return g.Group{h.H3(g.Text("Hottest keys")), htmlTable(
		h.Tr(textHeads("Key"), numberHeads("Writes/s", "Bytes/s"), textHeads("Field managers", "Fields that change")),
		g.Map(p.HotKeys, func(k HotKey) g.Node {
			return h.Tr(
				h.Td(nameCode(k.Key)),
				numberCells(formatRate(k.Writes), formatBytes(k.Bytes)),
				managersCell(k.Managers, k.ManagersNote),
				h.Td(nameCodes(k.Fields), h.Span(h.Class("dim"), g.Text(k.FieldsNote))),
			)
		}),
	)}
}

func (p *page) clients() g.Node {
	if len(p.Clients) == 0 {
		return dimParagraph(g.Text("There are no clients to show."))
	}
	return htmlTable(
		h.Tr(textHeads("Address", "User", "Certificate"), numberHeads("Requests/s", "Writes/s", "Read/s", "Watches")),
		g.Map(p.Clients, func(c Client) g.Node {
			return h.Tr(
				h.Td(nameCode(c.Address)),
				h.Td(g.If(c.User != "", nameCode(c.User))),
				h.Td(g.If(c.Certificate != "", nameCode(c.Certificate))),
				numberCells(formatRate(c.Requests), formatRate(c.Writes), formatBytes(c.ReadBytes), fmt.Sprint(c.Watches)),
			)
		}),
	)
}

func (p *page) managers() g.Node {
	if len(p.Managers) == 0 {
		return nil
	}
	return g.Group{h.H3(g.Text("Field managers, estimated from a sample")), htmlTable(
		h.Tr(textHeads("Field manager", "Prefix"), numberHeads("Writes/s", "Bytes/s")),
		g.Map(p.Managers, func(m Manager) g.Node {
			return h.Tr(h.Td(nameCode(m.Name)), h.Td(prefixCode(m.Prefix)), numberCells(formatRate(m.Writes), formatBytes(m.Bytes)))
		}),
	)}
}

func (p *page) spaceTable() g.Node {
	return htmlTable(
		h.Tr(textHeads("Prefix or key"), numberHeads("Keys", "Live", "Old"), h.Th(h.Class("share"), g.Text("Share"))),
		g.Map(p.Rows, func(r spaceRow) g.Node {
			color, bar := p.color(r.Prefix), "bar"
			if r.Depth == 0 {
				bar += " " + color
			}
			return h.Tr(h.Class(fmt.Sprint("depth", r.Depth)),
				h.Td(g.If(r.Depth == 0, colorDot(color)), prefixCode(r.Prefix)),
				numberCells(fmt.Sprint(r.Keys), formatBytes(r.Bytes), formatBytes(r.OldBytes)),
				h.Td(h.Class("share"), h.Div(h.Class(bar), barFilling(r.Share))),
			)
		}),
		g.If(p.Space.More != 0, h.Tr(h.Td(h.ColSpan("4"), h.Class("dim"), g.Textf("and %d more", p.Space.More)))),
	)
}

func htmlTable(head g.Node, rows ...g.Node) g.Node {
	return h.Div(h.Class("table"), h.Table(h.THead(head), h.TBody(rows...)))
}

func textHeads(titles ...string) g.Node {
	return g.Map(titles, func(title string) g.Node { return h.Th(g.Text(title)) })
}

func numberHeads(titles ...string) g.Node {
	return g.Map(titles, func(title string) g.Node { return h.Th(h.Class("n"), g.Text(title)) })
}

func numberCells(numbers ...string) g.Node {
	return g.Map(numbers, func(number string) g.Node { return h.Td(h.Class("n"), g.Text(number)) })
}

func managersCell(managers []Name, note string) g.Node {
	return h.Td(nameCodes(managers), g.If(note != "", g.Group{g.Text(" "), h.Span(h.Class("dim"), g.Textf("(%s)", note))}))
}

func nameCodes(names []Name) g.Node {
	var list g.Group
	for i, name := range names {
		list = append(list, g.If(i > 0, g.Text(", ")), nameCode(name))
	}
	return list
}

func nameCode(name Name) g.Node { return h.Code(g.Text(name.String())) }

func prefixCode(prefix Name) g.Node { return h.Code(g.Text(prefixText(prefix))) }

func dimParagraph(content ...g.Node) g.Node { return h.P(h.Class("dim"), g.Group(content)) }

func colorDot(color string) g.Node { return h.I(h.Class("dot " + color)) }

func barFilling(share float64) g.Node { return h.Div(h.Style("width: " + percent(share))) }

func percent(share float64) string { return fmt.Sprintf("%.4f%%", 100*share) }

package top

import (
	_ "embed"
	"fmt"
	"time"

	g "maragu.dev/gomponents"
	h "maragu.dev/gomponents/html"
)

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
			return h.Div(h.Class("finding"), g.Map(f.inFull(), func(p passage) g.Node {
				return g.Group{h.P(g.Text(p.text)), g.If(p.command != "", h.Code(g.Text(p.command)))}
			}))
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

package top

import (
	"bufio"
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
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

package browser

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/test/kit/assert"
)

var pictures = flag.String("pictures", "", "a directory that receives each page, and a picture of it")

// view is a way to look at a page.
type view struct {
	name, media, scheme string
	width               int
}

var (
	wide  = view{"wide", "screen", "light", 1280}
	views = []view{wide, {"dark", "screen", "dark", 1280}, {"narrow", "screen", "light", 360}, {"print", "print", "dark", 700}}
)

func TestBrowser(t *testing.T) {
	c := startChromium(t)
	var requests atomic.Int64
	outside := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { requests.Add(1) }))
	defer outside.Close()

	for _, v := range views {
		t.Run(v.name, func(t *testing.T) {
			r := incident()
			c.show(t, v, render(t, r))
			checkAreas(t, c, r.Space)
			checkText(t, c, r.Findings[0].Text, r.Findings[0].Command, "27 min\n", "token-minter", "(encrypted)",
				"/registry/configmaps/shop/state", "data.seen", "kube-apiserver-etcd-client")
			dark := eval[bool](t, c, `getComputedStyle(document.body).color.match(/\d+/)[0] > 128`)
			if dark != (v.name == "dark") {
				t.Errorf("the text is light: %v", dark)
			}
		})
	}
	t.Run("Chart", func(t *testing.T) { testChart(t, c) })
	t.Run("Empty", func(t *testing.T) {
		c.show(t, wide, render(t, &top.Report{}))
		checkText(t, c, "There are no keys.", "There were no writes")
	})
	for i, name := range hostileNames(outside.URL) {
		t.Run(fmt.Sprint("Name", i), func(t *testing.T) { testName(t, c, name) })
	}
	t.Run("Policy", func(t *testing.T) {
		// The policy is the second line of defense, so this page has markup that the renderer would never write.
		markup := `<script>window.ran = true</script><img src="` + outside.URL + `"><link rel="stylesheet" href="` + outside.URL + `"></body>`
		c.open(t, save(t, bytes.Replace(render(t, incident()), []byte("</body>"), []byte(markup), 1)))
		if got := eval[string](t, c, "[document.scripts.length, window.ran].join()"); got != "1," {
			t.Errorf("the number of scripts, and whether one ran: %s", got)
		}
	})
	if n := requests.Load(); n > 0 {
		t.Errorf("%d requests have left the pages", n)
	}
}

// testName checks that a name is shown as text, and that the page has the same elements and attributes as with a harmless name.
func testName(t *testing.T, c *chromium, name top.Name) {
	const structure = `[...document.querySelectorAll("*")].map(e => e.tagName + ":" + e.getAttributeNames()).join(" ")`
	r, _ := named("harmless")
	c.open(t, save(t, render(t, r)))
	want := eval[string](t, c, structure)
	r, used := named(name)
	c.show(t, views[2], render(t, r))
	if got := eval[string](t, c, structure); got != want {
		t.Errorf("the elements are\n%s\nwant\n%s", got, want)
	}
	for _, n := range used {
		checkText(t, c, n.String())
	}
}

// testChart checks the heights of the bands against the axis.
func testChart(t *testing.T, c *chromium) {
	series := func(last float64) []top.Rate { return []top.Rate{{}, {Writes: last}} }
	c.show(t, wide, render(t, &top.Report{
		Total: top.Writes{Series: series(75)}, Writes: []top.Writes{{Prefix: "b", Series: series(20)}, {Prefix: "", Series: series(40)}},
	}))
	got := eval[string](t, c, `{
		const chart = document.querySelector(".chart"), height = e => e.getBoundingClientRect().height
		const unit = chart.querySelector(".y span").textContent / height(chart.querySelector("svg"));
		[...chart.querySelectorAll("polygon")].map(p => p.textContent + " " + Math.round(height(p) * unit)).join(", ")
	}`)
	if want := "other prefixes 75, b 60, (keys without a /) 40"; got != want {
		t.Errorf("the bands end at %s, want %s", got, want)
	}
}

// checkAreas compares each rectangle on the screen with the bytes of its prefix, and the striped parts with the old bytes.
func checkAreas(t *testing.T, c *chromium, whole top.Space) {
	t.Helper()
	type rectangle struct{ X, Y, W, H, Old float64 }
	// The browser rounds to a 64th of a pixel at each level.
	const slack = 0.1
	found := eval[map[string]rectangle](t, c, `Object.fromEntries([...document.querySelectorAll(".map, .tile")].map(e => {
		const r = e.getBoundingClientRect(), old = e.querySelector(":scope > .old")?.getBoundingClientRect().height
		return [e.title.split("\n")[0], {X: r.x, Y: r.y, W: r.width, H: r.height, Old: e.querySelector(".tile") ? -1 : old ?? 0}]
	}))`)
	pixels := found[""].W * found[""].H / float64(whole.Bytes+whole.OldBytes) // for one byte
	if !(found[""].H > 200) {
		t.Fatalf("the treemap is %v", found[""])
	}
	var check func(s top.Space)
	check = func(s top.Space) {
		r, ok := found[s.Prefix.String()]
		want := pixels * float64(s.Bytes+s.OldBytes)
		if (ok || want > 400) && math.Abs(r.W*r.H-want) > slack*(r.W+r.H) {
			t.Errorf("%q has %.1f pixels, want %.1f", s.Prefix, r.W*r.H, want)
		}
		if old := pixels * float64(s.OldBytes); ok && r.Old >= 0 && math.Abs(r.W*r.Old-old) > slack*(r.W+r.H) {
			t.Errorf("%q has %.1f striped pixels, want %.1f", s.Prefix, r.W*r.Old, old)
		}
		shared := func(a, b rectangle) float64 {
			return max(0, min(a.X+a.W, b.X+b.W)-max(a.X, b.X)) * max(0, min(a.Y+a.H, b.Y+b.H)-max(a.Y, b.Y))
		}
		parts := []rectangle{found["others in "+s.Prefix.String()]}
		for _, child := range s.Children {
			check(child)
			parts = append(parts, found[child.Prefix.String()])
		}
		covered := 0.0
		for i, a := range parts {
			covered += shared(a, r)
			for _, b := range parts[:i] {
				if shared(a, b) > slack*(a.W+a.H) {
					t.Errorf("in %q, %v and %v overlap", s.Prefix, a, b)
				}
			}
		}
		if r.Old < 0 && math.Abs(covered-r.W*r.H) > 3*slack*(r.W+r.H) {
			t.Errorf("the parts of %q cover %.1f pixels of %.1f", s.Prefix, covered, r.W*r.H)
		}
	}
	check(whole)
}

func checkText(t *testing.T, c *chromium, wanted ...string) {
	t.Helper()
	text := eval[string](t, c, "document.body.innerText")
	for _, want := range wanted {
		if !strings.Contains(text, want) {
			t.Errorf("the page does not show %q:\n%s", want, text)
		}
	}
}

func render(t *testing.T, r *top.Report) []byte {
	t.Helper()
	var page bytes.Buffer
	assert.OK(t, top.WriteHTML(&page, r))
	return page.Bytes()
}

// save writes a page into a file, and returns its URL.
func save(t *testing.T, page []byte) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "page.html")
	assert.OK(t, os.WriteFile(path, page, 0o600))
	return "file://" + path
}

// show opens a page, and checks what must hold for every page: it fits the width, asks for nothing, and breaks no rule of its policy.
func (c *chromium) show(t *testing.T, v view, page []byte) {
	t.Helper()
	c.call(t, "Emulation.setDeviceMetricsOverride", object{"width": v.width, "height": 800, "deviceScaleFactor": 1, "mobile": false}, nil)
	c.call(t, "Emulation.setEmulatedMedia", object{"media": v.media, "features": []object{{"name": "prefers-color-scheme", "value": v.scheme}}}, nil)
	c.open(t, save(t, page))
	if width := eval[int](t, c, "document.documentElement.scrollWidth"); width > v.width {
		t.Errorf("the page is %d pixels wide, and the window %d", width, v.width)
	}
	if bad := regexp.MustCompile(`<script|NaN|Inf\b`).Find(page); bad != nil {
		t.Errorf("the page has %s", bad)
	}
	var asked []json.RawMessage
	for _, e := range c.events {
		switch e.Method {
		case "Network.requestWillBeSent":
			asked = append(asked, e.Params)
		case "Log.entryAdded":
			t.Errorf("the browser complains: %s", e.Params)
		}
	}
	if len(asked) != 1 {
		t.Errorf("the requests are %s, want only that for the page", asked)
	}
	if *pictures != "" {
		var picture struct{ Data []byte }
		c.call(t, "Page.captureScreenshot", object{"captureBeyondViewport": true}, &picture)
		name := filepath.Join(*pictures, filepath.Base(t.Name()))
		assert.OK(t, os.WriteFile(name+".png", picture.Data, 0o644))
		assert.OK(t, os.WriteFile(name+".html", page, 0o644))
	}
}

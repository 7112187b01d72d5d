package top

import (
	"bytes"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"golang.org/x/net/html"
)

// TestPageEscapesAllText puts markup into every string of a report. The page must keep its structure, and show the markup as text.
func TestPageEscapesAllText(t *testing.T) {
	const harmless = "harmless"
	wantStructure, wantText := parsePage(t, reportOf(harmless))
	for _, name := range []string{
		"<script>alert(1)</script>",
		`x"><img src="x" onerror="alert(1)">`,
		`x' onmouseover='alert(1)' x="`,
		"</title></style></svg></code></table><style>@import 'x';</style>",
		"<!-- &lt; &#60; %s",
		"0; background: url(x)",
	} {
		structure, text := parsePage(t, reportOf(name))
		if structure != wantStructure {
			t.Errorf("with %q the elements are\n%s\nwant\n%s", name, structure, wantStructure)
		}
		if want := strings.ReplaceAll(wantText, harmless, name); text != want {
			t.Errorf("with %q the text is\n%s\nwant\n%s", name, text, want)
		}
	}
}

// reportOf returns a report with text in every string, and two elements in every list.
func reportOf(text string) *Report {
	var fill func(v reflect.Value, depth int)
	fill = func(v reflect.Value, depth int) {
		switch {
		case !v.CanSet():
		case v.Kind() == reflect.String:
			v.SetString(text)
		case v.CanInt():
			v.SetInt(100)
		case v.CanFloat():
			v.SetFloat(100)
		case v.Kind() == reflect.Struct:
			for _, field := range v.Fields() {
				fill(field, depth)
			}
		case v.Kind() == reflect.Slice && depth < 3:
			v.Set(reflect.MakeSlice(v.Type(), 2, 2))
			fill(v.Index(0), depth+1)
			fill(v.Index(1), depth+1)
		}
	}
	var r Report
	fill(reflect.ValueOf(&r).Elem(), 0)
	return &r
}

// parsePage returns the elements and attributes of a report's page, and its text. The tooltips count as text.
func parsePage(t *testing.T, r *Report) (structure, text string) {
	t.Helper()
	var page bytes.Buffer
	if err := WriteHTML(&page, r); err != nil {
		t.Fatal(err)
	}
	root, err := html.Parse(&page)
	if err != nil {
		t.Fatal(err)
	}
	for n := range root.Descendants() {
		if n.Type == html.TextNode && n.Parent.Data != "style" {
			text += n.Data + "\n"
			continue
		}
		structure += "\n" + n.Data
		for _, a := range n.Attr {
			if a.Key == "title" {
				text += a.Val + "\n"
			} else {
				structure += fmt.Sprintf(" %s=%q", a.Key, a.Val)
			}
		}
	}
	return structure, text
}

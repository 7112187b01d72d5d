package display

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"

	"github.com/keelson-io/keelson/internal/base/printable"
)

// Printer prints results as text or JSON. It clears the progress line first.
type Printer struct {
	JSON   bool
	Stdout io.Writer
	Bar    *ProgressLine
	Err    error // the first failure to print
}

// Print prints v as JSON, or the lines.
func (o *Printer) Print(v any, lines ...string) {
	o.Bar.Clear()
	var err error
	if o.JSON {
		err = json.NewEncoder(o.Stdout).Encode(v)
	} else {
		_, err = fmt.Fprintln(o.Stdout, strings.Join(lines, "\n"))
	}
	o.Err = cmp.Or(o.Err, err)
}

// WriteJSON writes v as one line of JSON, with control characters escaped.
func WriteJSON(w io.Writer, v any) error {
	var line bytes.Buffer
	e := json.NewEncoder(&line)
	e.SetEscapeHTML(false)
	if err := e.Encode(v); err != nil {
		return err
	}
	_, err := io.WriteString(w, printable.Escape(line.String()))
	return err
}

// NewTable begins a table with these heads. Cells end in a tab. The caller must flush the table.
func NewTable(w io.Writer, heads ...string) *tabwriter.Writer {
	const gap = 2
	table := tabwriter.NewWriter(w, 0, 0, gap, ' ', 0)
	fmt.Fprintln(table, strings.Join(heads, "\t"))
	return table
}

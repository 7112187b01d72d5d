package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"strings"
)

// printer prints results as text or JSON. It clears the progress line first.
type printer struct {
	json   bool
	stdout io.Writer
	bar    *progressLine
	err    error // the first failure to print
}

func (o *printer) print(v any, lines ...string) {
	o.bar.clear()
	var err error
	if o.json {
		err = json.NewEncoder(o.stdout).Encode(v)
	} else {
		_, err = fmt.Fprintln(o.stdout, strings.Join(lines, "\n"))
	}
	o.err = cmp.Or(o.err, err)
}

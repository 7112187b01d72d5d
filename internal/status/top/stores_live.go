package top

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/gdamore/tcell/v3"

	"github.com/keelson-io/keelson/internal/base/rpctext"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// storesView is the state of the live view of a host.
type storesView struct {
	report *StoresReport
	err    error // why the report is old
	order  int
}

// Run shows the first report and then new ones, until the user quits or ctx ends. It leaves the terminal as it has found it.
func (s *Stores) Run(ctx context.Context, first *StoresReport, interval time.Duration) error {
	screen, err := openScreen()
	if err != nil {
		return err
	}
	v := storesView{report: first}
	return screenLoop{
		screen: screen, noColor: true,
		lines: func(size Window) []line { return v.lines(size.Height, s.Limit) },
		fetch: func(ctx context.Context, send func(func())) {
			for wait.Sleep(ctx, interval) {
				r, err := s.Collect(ctx)
				send(func() { v.report, v.err = cmp.Or(r, v.report), err })
			}
		},
		press: func(key tcell.Key, r rune) {
			switch {
			case r >= '1' && int(r-'1') < len(storeOrders):
				v.order = int(r - '1')
			case key == tcell.KeyTab:
				v.order = (v.order + 1) % len(storeOrders)
			}
		},
	}.run(ctx)
}

func (v storesView) lines(height, limit int) []line {
	lines := v.report.head()
	if room := max(2, height/3); len(lines) > room+1 {
		lines = append(lines[:room:room], line{fmt.Sprintf("%d more lines of problems: see --once", len(lines)-room), roleProblem})
	}
	if v.err != nil {
		lines = append(lines, line{"These figures are stale: " + Name(rpctext.Plain(v.err.Error())).String(), roleProblem})
	}
	lines = append(lines, line{text: "1 size   2 writes   3 connections   q quit"})
	return append(lines, v.report.table(storeOrders[v.order], cmp.Or(limit, height))...)
}

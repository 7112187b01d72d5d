package top

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/gdamore/tcell/v2"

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
	var wg sync.WaitGroup
	defer wg.Wait()
	defer screen.Fini()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	events, updates := make(chan tcell.Event), make(chan storesView)
	wg.Go(func() { screen.ChannelEvents(events, ctx.Done()) })
	wg.Go(func() {
		for wait.Sleep(ctx, interval) {
			r, err := s.Collect(ctx)
			select {
			case updates <- storesView{report: r, err: err}:
			case <-ctx.Done():
			}
		}
	})
	for v := (storesView{report: first}); ; {
		_, height := screen.Size()
		Live{NoColor: true}.drawLines(screen, v.lines(height, s.Limit))
		select {
		case <-ctx.Done():
			return nil
		case next := <-updates:
			v.report, v.err = cmp.Or(next.report, v.report), next.err
		case event := <-events:
			switch event := event.(type) {
			case *tcell.EventError:
				return fmt.Errorf("read the terminal: %w", event)
			case *tcell.EventResize:
				screen.Sync()
			case *tcell.EventKey:
				var r rune
				if event.Key() == tcell.KeyRune {
					r = event.Rune()
				}
				switch {
				case r == 'q', r == 'Q', event.Key() == tcell.KeyCtrlC:
					return nil
				case r >= '1' && int(r-'1') < len(storeOrders):
					v.order = int(r - '1')
				case event.Key() == tcell.KeyCtrlL:
					screen.Sync()
				case event.Key() == tcell.KeyTab:
					v.order = (v.order + 1) % len(storeOrders)
				}
			}
		}
	}
}

func (v storesView) lines(height, limit int) []line {
	lines := v.report.head()
	if room := max(2, height/3); len(lines) > room+1 {
		lines = append(lines[:room:room], line{fmt.Sprintf("%d more problems: see --once", len(lines)-room), roleProblem})
	}
	if v.err != nil {
		lines = append(lines, line{"These figures are old: " + Name(rpctext.Plain(v.err.Error())).String(), roleProblem})
	}
	lines = append(lines, line{text: "1 size   2 writes   3 connections   q quit"})
	return append(lines, v.report.table(storeOrders[v.order], cmp.Or(limit, height))...)
}

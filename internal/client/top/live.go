package top

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/gdamore/tcell/v2"
)

// ErrNoTerminal means that the live view cannot use the terminal. Nothing has been drawn then.
var ErrNoTerminal = errors.New("the terminal cannot show the live view")

// Live is the live view.
type Live struct {
	Collector *Collector
	Query     Query
	Interval  time.Duration // the pause between two reports
	NoColor   bool
}

// Run shows the first report and then new ones, until the user quits or ctx ends. It leaves the terminal as it has found it.
func (l Live) Run(ctx context.Context, first *Report) error {
	screen, err := openScreen()
	if err != nil {
		return err
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	defer screen.Fini()
	for i, r := range []rune(barRunes + "…←") {
		screen.RegisterRuneFallback(r, string("_.-:=+*#~<"[i]))
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	events, updates, opened := make(chan tcell.Event), make(chan func(*view)), make(chan Name, 1)
	wg.Go(func() { screen.ChannelEvents(events, ctx.Done()) })
	wg.Go(func() { l.fetch(ctx, opened, updates) })

	v := newView(first)
	for {
		l.draw(screen, v)
		select {
		case <-ctx.Done():
			return nil
		case update := <-updates:
			update(v)
		case event := <-events:
			before := v.level().prefix
			switch event := event.(type) {
			case *tcell.EventError:
				return fmt.Errorf("read the terminal: %w", event)
			case *tcell.EventResize:
				screen.Sync()
			case *tcell.EventKey:
				if quit := press(screen, v, event); quit {
					return nil
				}
			}
			if v.level().prefix != before {
				select {
				case <-opened: // only the latest counts
				default:
				}
				opened <- v.level().prefix
			}
		}
	}
}

func openScreen() (tcell.Screen, error) {
	tcell.SetEncodingFallback(tcell.EncodingFallbackASCII)
	screen, err := tcell.NewScreen()
	if err == nil {
		err = screen.Init()
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrNoTerminal, err)
	}
	return screen, nil
}

// fetch sends a new report after each interval, and the space of the prefix that was opened last. It alone uses the collector.
func (l Live) fetch(ctx context.Context, opened <-chan Name, updates chan<- func(*view)) {
	send := func(update func(*view)) {
		select {
		case updates <- update:
		case <-ctx.Done():
		}
	}
	for open, next := l.Query.Prefix, time.After(l.Interval); ; {
		select {
		case <-ctx.Done():
			return
		case open = <-opened:
		case <-next:
			r, err := l.Collector.Collect(ctx, l.Query)
			send(func(v *view) { v.update(r, err) })
			if next = time.After(l.Interval); err != nil {
				continue
			}
		}
		if prefix := open; prefix != l.Query.Prefix {
			s, err := l.Collector.space(ctx, Query{Prefix: prefix, Limit: l.Query.Limit})
			send(func(v *view) {
				if v.level().prefix == prefix {
					v.level().update(s, err)
				}
			})
		}
	}
}

func press(screen tcell.Screen, v *view, event *tcell.EventKey) (quit bool) {
	_, height := screen.Size()
	page := max(1, height-5)
	var r rune
	key := event.Key()
	if key == tcell.KeyRune {
		r = event.Rune()
	}
	switch {
	case r == 'q', r == 'Q', key == tcell.KeyCtrlC:
		return true
	case r >= '1' && r < '1'+tabCount:
		v.show(int(r - '1'))
	case key == tcell.KeyTab:
		v.show(v.tab + 1)
	case key == tcell.KeyBacktab:
		v.show(v.tab - 1)
	case r == ' ', r == 'l', key == tcell.KeyEnter, key == tcell.KeyRight:
		v.open()
	case r == 'h', key == tcell.KeyLeft, key == tcell.KeyEscape, key == tcell.KeyBackspace, key == tcell.KeyBackspace2:
		v.back()
	case r == 'k', key == tcell.KeyUp:
		v.move(-1)
	case r == 'j', key == tcell.KeyDown:
		v.move(1)
	case key == tcell.KeyPgUp:
		v.move(-page)
	case key == tcell.KeyPgDn:
		v.move(page)
	case key == tcell.KeyCtrlL:
		screen.Sync()
	}
	return false
}

func (l Live) draw(screen tcell.Screen, v *view) {
	width, height := screen.Size()
	l.drawLines(screen, v.lines(Window{width, height}))
}

func (l Live) drawLines(screen tcell.Screen, lines []line) {
	width, _ := screen.Size()
	screen.Clear()
	for y, line := range lines {
		style, color := tcell.StyleDefault, tcell.ColorDefault
		switch line.role {
		case roleHeading:
			style, line.text = style.Reverse(true), line.text+strings.Repeat(" ", width)
		case roleProblem:
			style, color = style.Bold(true), tcell.ColorMaroon
		case roleNote:
			color = tcell.ColorOlive
		case roleCommand:
			style = style.Bold(true)
		case roleSelected:
			style, color = style.Bold(true), tcell.ColorTeal
		}
		if !l.NoColor {
			style = style.Foreground(color)
		}
		screen.PutStrStyled(0, y, line.text, style)
	}
	screen.Show()
}

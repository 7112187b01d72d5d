package top

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/gdamore/tcell/v3"
	"github.com/gdamore/tcell/v3/color"
	"golang.org/x/text/encoding/unicode"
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
	for i, r := range []rune(barRunes + "…←") {
		screen.RegisterRuneFallback(r, string("_.-:=+*#~<"[i]))
	}
	v, opened := newView(first), make(chan Name, 1)
	return screenLoop{
		screen: screen, noColor: l.NoColor, lines: v.lines,
		fetch: func(ctx context.Context, send func(func())) { l.fetch(ctx, v, opened, send) },
		press: func(key tcell.Key, r rune) {
			before := v.level().prefix
			press(screen, v, key, r)
			if v.level().prefix != before {
				select {
				case <-opened: // only the latest counts
				default:
				}
				opened <- v.level().prefix
			}
		},
	}.run(ctx)
}

// screenLoop shows the live view of a store, or that of a host.
type screenLoop struct {
	screen  tcell.Screen
	noColor bool
	lines   func(Window) []line
	// press gets the keys that neither quit nor redraw. r is 0 unless the key is a character.
	press func(key tcell.Key, r rune)
	// fetch runs in another goroutine until ctx ends. It may touch the view only in the updates that it sends.
	fetch func(ctx context.Context, send func(update func()))
}

// run draws the view after each event, until the user quits or ctx ends. It then closes the screen.
func (l screenLoop) run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	defer l.screen.Fini()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	updates := make(chan func())
	send := func(update func()) {
		select {
		case updates <- update:
		case <-ctx.Done():
		}
	}
	wg.Go(func() { l.fetch(ctx, send) })
	for {
		l.draw()
		select {
		case <-ctx.Done():
			return nil
		case update := <-updates:
			update()
		case event := <-l.screen.EventQ():
			switch event := event.(type) {
			case *tcell.EventError:
				return fmt.Errorf("read the terminal: %w", event)
			case *tcell.EventResize:
				l.screen.Sync()
			case *tcell.EventKey:
				var r rune
				key := event.Key()
				if key == tcell.KeyRune {
					r, _ = utf8.DecodeRuneInString(event.Str())
				}
				switch {
				case r == 'q', r == 'Q', key == tcell.KeyCtrlC:
					return nil
				case key == tcell.KeyCtrlL:
					l.screen.Sync()
				default:
					l.press(key, r)
				}
			}
		}
	}
}

func openScreen() (tcell.Screen, error) {
	// tcell's own decoder of UTF-8 never gets past an invalid byte, and nothing could then end the view. This one replaces the byte.
	tcell.RegisterEncoding("UTF-8", unicode.UTF8)
	tcell.RegisterEncoding("UTF8", unicode.UTF8)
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
func (l Live) fetch(ctx context.Context, v *view, opened <-chan Name, send func(update func())) {
	for open, next := l.Query.Prefix, time.After(l.Interval); ; {
		select {
		case <-ctx.Done():
			return
		case open = <-opened:
		case <-next:
			r, err := l.Collector.Collect(ctx, l.Query)
			send(func() { v.update(r, err) })
			if next = time.After(l.Interval); err != nil {
				continue
			}
		}
		if prefix := open; prefix != l.Query.Prefix {
			s, err := l.Collector.space(ctx, Query{Prefix: prefix, Limit: l.Query.Limit})
			send(func() {
				if v.level().prefix == prefix {
					v.level().update(s, err)
				}
			})
		}
	}
}

func press(screen tcell.Screen, v *view, key tcell.Key, r rune) {
	_, height := screen.Size()
	page := max(1, height-5)
	switch {
	case r >= '1' && r < '1'+tabCount:
		v.show(int(r - '1'))
	case key == tcell.KeyTab:
		v.show(v.tab + 1)
	case key == tcell.KeyBacktab:
		v.show(v.tab - 1)
	case r == ' ', r == 'l', key == tcell.KeyEnter, key == tcell.KeyRight:
		v.open()
	case r == 'h', key == tcell.KeyLeft, key == tcell.KeyEscape, key == tcell.KeyBackspace:
		v.back()
	case r == 'k', key == tcell.KeyUp:
		v.move(-1)
	case r == 'j', key == tcell.KeyDown:
		v.move(1)
	case key == tcell.KeyPgUp:
		v.move(-page)
	case key == tcell.KeyPgDn:
		v.move(page)
	}
}

func (l screenLoop) draw() {
	width, height := l.screen.Size()
	l.screen.Clear()
	for y, line := range l.lines(Window{width, height}) {
		style, ink := tcell.StyleDefault, color.Default
		switch line.role {
		case roleHeading:
			style, line.text = style.Reverse(true), line.text+strings.Repeat(" ", width)
		case roleProblem:
			style, ink = style.Bold(true), color.Maroon
		case roleNote:
			ink = color.Olive
		case roleCommand:
			style = style.Bold(true)
		case roleSelected:
			style, ink = style.Bold(true), color.Teal
		}
		if !l.noColor {
			style = style.Foreground(ink)
		}
		l.screen.PutStrStyled(0, y, line.text, style)
	}
	l.screen.Show()
}

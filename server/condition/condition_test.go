package condition

import (
	"bytes"
	"log/slog"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// gauges returns the value of the metric for each name.
func gauges(t *testing.T, l *List) map[Name]float64 {
	t.Helper()
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(l)
	families, err := registry.Gather()
	if err != nil || len(families) != 2 || families[0].GetName() != "keelson_condition" {
		t.Fatalf("the metrics are %v (%v)", families, err)
	}
	values := map[Name]float64{}
	for _, m := range families[0].Metric {
		values[Name(m.Label[0].GetValue())] = m.Gauge.GetValue()
	}
	return values
}

func TestList(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		l, began := NewList(slog.New(slog.NewTextHandler(&log, nil))), time.Now()
		for range 90 {
			l.Set(Condition{Name: BuriedWrites, Text: "writes are buried", Plan: remedy.Quote("Dig", nil)})
			time.Sleep(time.Second)
		}
		if all := l.All(); len(all) != 1 || !all[0].Since.Equal(began) || all[0].Error() != "writes are buried. Dig" {
			t.Errorf("the conditions are %+v", all)
		}
		if n := strings.Count(log.String(), "condition=buried_writes remedy=Dig"); n != 2 {
			t.Errorf("%d lines in 90 s, want 2:\n%s", n, &log)
		}
		if values := gauges(t, l); len(values) != len(Kinds) || values[BuriedWrites] != 1 || values[BackupRival] != 0 {
			t.Errorf("the metric is %v", values)
		}
		l.Clear(BuriedWrites)
		l.Clear(BuriedWrites)
		if l.Holds(BuriedWrites) || gauges(t, l)[BuriedWrites] != 0 || strings.Count(log.String(), "a condition has ended") != 1 {
			t.Errorf("the conditions are %+v after their end:\n%s", l.All(), &log)
		}
	})
}

func TestNilList(t *testing.T) {
	var l *List
	l.Set(Condition{Name: BuriedWrites})
	l.Clear(BackupRival)
	if l.Holds(BuriedWrites) {
		t.Error("a nil list holds a condition")
	}
}

// A remedy is pasted into a shell, which must pass on each word as it was. Package top tests the words that only bash takes.
func TestCommand(t *testing.T) {
	const plain = "keelson backup accept --backup-to=/srv/a_b.c --timeline=1-0a"
	if got := Command(strings.Fields(plain)...); got != plain {
		t.Errorf("got %s, want no quotes", got)
	}
	for _, word := range []string{"", "a b", "it's", `"a"`, "$HOME", "`echo`", "a;b", "*", "~", "#a", `a\b`, "--backup-to=/ä (1)"} {
		words := []string{"printf", "<%s>", word}
		got, err := exec.CommandContext(t.Context(), "sh", "-c", Command(words...)).Output()
		if err != nil || string(got) != "<"+word+">" || words[2] != word {
			t.Errorf("%s printed %q (%v), want %q", Command(words...), got, err, word)
		}
	}
}

type shiftedClock struct{ by time.Duration }

func (c *shiftedClock) Now() time.Time { return time.Now().Add(c.by) }

func TestSinceAfterABootIn1970(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		clock, began := &shiftedClock{time.Until(time.Unix(20, 0))}, time.Now()
		l := NewListOn(machine.Machine{Clock: clock}, slog.New(slog.DiscardHandler))
		l.Set(Condition{Name: BuriedWrites})
		time.Sleep(time.Minute)
		clock.by = 0
		if got := l.All()[0].Since; !got.Equal(began) {
			t.Errorf("the condition holds since %v, want %v", got, began)
		}
	})
}

package sim

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/server/condition"
)

// logReader is the slog.Handler of one life. It writes the log, counts rare paths, and follows the conditions.
type logReader struct {
	w     *world
	node  *node
	life  *life
	attrs []slog.Attr
}

func (w *world) newLogReader(n *node, l *life) logReader { return logReader{w: w, node: n, life: l} }

func (r logReader) Enabled(context.Context, slog.Level) bool { return !r.life.killed.Load() }
func (r logReader) WithGroup(string) slog.Handler            { return r }

func (r logReader) WithAttrs(attrs []slog.Attr) slog.Handler {
	r.attrs = slices.Concat(r.attrs, attrs)
	return r
}

func (r logReader) Handle(_ context.Context, record slog.Record) error {
	var line strings.Builder
	values := map[string]string{}
	record = record.Clone()
	record.AddAttrs(r.attrs...)
	for a := range record.Attrs {
		values[a.Key] = a.Value.Resolve().String()
		fmt.Fprintf(&line, " %s=%q", a.Key, values[a.Key])
	}
	r.node.countFlightPaths(record.Message, values["error"])
	r.w.logf("%s %s %s%s", r.node, record.Level, record.Message, &line)
	for _, path := range loggedPaths {
		if strings.Contains(record.Message, path) {
			r.w.reach("log: " + path)
			r.announce()
		}
	}
	switch name := condition.Name(values["condition"]); {
	case record.Message == beginsAgain:
		r.life.conditions.Clear()
		r.life.ready.Store(false)
	case record.Message == "ready to serve client requests":
		r.life.ready.Store(true)
	case strings.HasPrefix(record.Message, "heartbeats and events are acknowledged before"):
		r.life.relaxed.Store(true)
	case strings.Contains(record.Message, findsDamage):
		r.w.noteDamage(r.node)
	case strings.Contains(record.Message, founds):
		r.w.noteFounding(r.node)
		r.node.word.release()
	case strings.HasPrefix(record.Message, "the Raft log failed"):
		r.life.raftFailed.Store(true)
	case strings.Contains(record.Message, givesUpLog):
		r.w.noteGivenUpLog(r.life)
	case strings.Contains(record.Message, joins):
		r.node.admitted.Store(true)
		r.node.word.release()
	case record.Message == "the standby downloads a snapshot of its source":
		r.life.hadCopy.Store(values["copied_revision"] != "0")
	case record.Message == "the standby has copied a snapshot" && r.life.hadCopy.Load():
		r.w.reach(pathSecondCopy)
	case name == "":
	case record.Level == slog.LevelInfo:
		r.life.conditions.Delete(name)
	default:
		if _, known := r.life.conditions.Swap(name, nil); !known {
			r.w.noteCondition(r.node, name, record.Message)
		}
	}
	return nil
}

// announce offers the server to a fault that waits for its moment.
func (r logReader) announce() {
	select {
	case r.w.news <- r.node:
	default:
	}
}

// reports reports whether the server's log has one of the conditions.
func (n *node) reports(names ...condition.Name) bool {
	l := n.running()
	return l != nil && slices.ContainsFunc(names, func(name condition.Name) bool {
		_, holds := l.conditions.Load(name)
		return holds
	})
}

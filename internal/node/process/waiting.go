package process

import (
	"context"
	"log/slog"
	"strings"
	"sync/atomic"

	"github.com/coreos/go-systemd/v22/daemon"

	"github.com/keelson-io/keelson/internal/status/condition"
)

// waitReporter tells the probes and systemd why a server does not serve yet.
type waitReporter struct {
	// tellsSystemd is set if the server owns its process.
	tellsSystemd bool
	// readyAtOnce is set with --peers: systemd then also hears that the start is over. The server may be a spare, or wait for machines
	// that are started after this one. Neither must hold up "systemctl start" or the boot.
	readyAtOnce bool

	begun  bool                       // the server may wait without a limit
	probes *probeServer               // nil before begin, and without metrics URLs
	reason atomic.Pointer[waitReason] // of the last report of this Process
}

type waitReason struct {
	text   string
	quotes condition.Name // may be empty
	spare  bool
}

// begin starts to answer probes, if the server has metrics URLs. A later call only replaces the conditions.
func (w *waitReporter) begin(ctx context.Context, settings probeSettings, conditions *condition.List) (err error) {
	w.begun = true
	switch {
	case w.probes != nil:
		w.probes.conditions.Store(conditions)
	case len(settings.sockets.metricsURLs) > 0:
		w.probes, err = startProbeServer(ctx, settings, conditions)
	}
	return err
}

// report publishes the reason. It does not log. Any goroutine may call it.
func (w *waitReporter) report(reason string) { w.reportFor("", reason) }

// reportFor is report for a reason that quotes a condition.
func (w *waitReporter) reportFor(name condition.Name, reason string) {
	w.publish(waitReason{text: reason, quotes: name})
}

// isSpare reports whether the server waits only because its cluster needs no further voter. Any goroutine may call it.
func (w *waitReporter) isSpare() bool {
	reason := w.reason.Load()
	return reason != nil && reason.spare
}

func (w *waitReporter) publish(why waitReason) {
	reason := strings.NewReplacer("\n", " ", "\r", " ").Replace(strings.TrimSpace(why.text)) // both formats have one line for it
	why.text = reason
	w.reason.Store(&why)
	if w.probes != nil {
		w.probes.setReason(reason)
	}
	if w.tellsSystemd {
		state := "STATUS=waiting: " + reason
		if w.readyAtOnce {
			state += "\nREADY=1"
		}
		_, _ = daemon.SdNotify(false, state) // notifySupervisor logs a socket that does not work
	}
}

// lastReason returns what report has published. Any goroutine may call it.
func (w *waitReporter) lastReason() (text, waitsFor string) {
	if reason := w.reason.Load(); reason != nil {
		return reason.text, string(reason.quotes)
	}
	return "the server is starting, and its log says how far it is", ""
}

// ready tells systemd that the server serves.
func (w *waitReporter) ready(logger *slog.Logger) {
	if !w.tellsSystemd {
		return
	}
	if w.begun || w.reason.Load() != nil {
		_, _ = daemon.SdNotify(false, "STATUS=") // clears what report has said
	}
	notifySupervisor(logger)
}

// handOver gives the sockets to the reporter of the next Process.
func (w *waitReporter) handOver(next *waitReporter) {
	next.begun, next.probes = w.begun, w.probes
	w.probes = nil
}

func (w *waitReporter) close() {
	if w.probes != nil {
		w.probes.close()
		w.probes = nil
	}
}

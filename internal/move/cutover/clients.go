package cutover

import (
	"context"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
)

// Window is how long a write gives a direct client away.
const Window = 15 * time.Second

const (
	// restartMargin keeps the writes that a server has passed on before its restart out of the window.
	restartMargin = time.Second
	// shortestWindow is waited for, because an empty window would show no client at all.
	shortestWindow = time.Second
	// Streams open and close between the two counts. So a surplus is believed only if it shows in so many looks.
	looks, lookInterval = 5, 300 * time.Millisecond
)

// Clients describes the signs of clients that use the source directly.
type Clients struct {
	// Writes counts the revisions of the last WindowSeconds that no server of the standby has passed on.
	Writes        int64   `json:"writes"`
	WindowSeconds float64 `json:"window_seconds"`
	// Key is an example of what those writes have changed.
	Key string `json:"example_key,omitempty"`
	// Streams counts the source's watch streams that are not the standby's.
	Streams int64 `json:"watch_streams"`
}

func (c Clients) found() bool { return c.Writes > 0 || c.Streams > 0 }

// observation is the result of one search for direct clients.
type observation struct {
	*standbypb.SurveyResponse
	clients Clients
	// doubtful counts the writes that may be the standby's or not.
	doubtful int64
}

// survey looks for obstacles and direct clients, and notes them in the result.
func (r *run) survey(ctx context.Context, inCharge *server) error {
	window, youngest := r.servers.window()
	if window < shortestWindow {
		wait.Sleep(ctx, shortestWindow-window) // if ctx ends, the next call fails
		window = shortestWindow
	}
	seen, err := r.look(ctx, inCharge, &standbypb.SurveyRequest{WindowMs: window.Milliseconds(), Settings: true})
	sourceSettings := seen.GetSettings()
	for i := 1; err == nil && seen.clients.Streams > 0 && i < looks && wait.Sleep(ctx, lookInterval); i++ {
		before := seen.clients
		if seen, err = r.look(ctx, inCharge, &standbypb.SurveyRequest{WindowMs: window.Milliseconds()}); err == nil {
			seen.clients.Streams = min(seen.clients.Streams, before.Streams)
			if before.Writes > seen.clients.Writes { // they have only left the window
				seen.clients.Writes, seen.clients.Key = before.Writes, before.Key
			}
		}
	}
	if err != nil {
		return err
	}
	seen.clients.WindowSeconds = window.Seconds()
	result := r.result
	result.Product, result.Version, result.Members, result.Leases = seen.Product, seen.Version, int(seen.Members), seen.Leases
	result.Clients, result.Absent, result.Uncounted = &seen.clients, r.servers.absent(), nil
	for _, text := range seen.Uncounted {
		result.Uncounted = append(result.Uncounted, sentence("Watch streams at "+text))
	}
	if len(seen.Obstacles) > 0 {
		result.Uncounted = append(result.Uncounted, "Clients that use the source directly: the standby looks for them once there is no obstacle.")
	} else if window < Window {
		result.Uncounted = append(result.Uncounted, fmt.Sprintf("Writes that are more than %s old: the server %s has only just started.",
			seconds(window.Seconds()), youngest.name))
	}
	if seen.doubtful > 0 {
		result.Uncounted = append(result.Uncounted, units.Count(seen.doubtful, "write")+" that may be the standby's: it has passed writes on without getting a response.")
	}
	result.refuse(seen.Obstacles...)
	if lookup := milliseconds(seen.LookupMs); lookup > r.opts.MaxPause {
		result.refuse(fmt.Sprintf("Taking over %s would pause writes for about %v. Allow that with --max-pause", units.Count(seen.Leases, "lease"), lookup))
	}
	if seen.clients.found() || len(result.Absent) > 0 {
		result.ClientsIgnored = r.opts.IgnoreClients
		if !result.ClientsIgnored {
			result.Outcome = Refused
		}
	}
	if len(seen.Obstacles) > 0 {
		return nil // there may be no copy yet, and so no backup
	}
	return r.judgeStandby(ctx, sourceSettings)
}

// window returns the time for which all servers know what they have passed on, and the server that limits it.
func (ss *servers) window() (window time.Duration, youngest *server) {
	window = Window
	for _, s := range ss.all {
		if known := milliseconds(s.state.GetUptimeMs()) - restartMargin; s.state != nil && known < window {
			window, youngest = known, s
		}
	}
	return window, youngest
}

// look asks the source first. The servers' lists then have each write of theirs that the source has shown.
func (r *run) look(ctx context.Context, inCharge *server, request *standbypb.SurveyRequest) (observation, error) {
	bounded, cancel := context.WithTimeout(ctx, r.servers.timeout)
	defer cancel()
	survey, err := inCharge.Survey(bounded, request)
	if err != nil {
		return observation{}, err
	}
	passed := make([]*standbypb.PassedResponse, len(r.servers.all))
	r.servers.each(ctx, func(ctx context.Context, i int, s *server) {
		if s.state != nil {
			passed[i], s.err = s.Passed(ctx, new(standbypb.PassedRequest))
		}
	})
	return compare(survey, passed), nil
}

// compare subtracts what the servers have passed on from what the source has seen. An element of passed may be nil.
func compare(survey *standbypb.SurveyResponse, passed []*standbypb.PassedResponse) observation {
	ours, unknown, streams := map[int64]bool{}, int64(0), survey.Streams
	for _, p := range passed {
		for _, revision := range p.GetRevisions() {
			ours[revision] = true
		}
		unknown += p.GetUnknown()
		streams -= p.GetStreams()
	}
	var others int64
	var newest []byte
	for _, w := range survey.Writes {
		if !ours[w.Revision] {
			others++
			newest = w.Key
		}
	}
	seen := observation{SurveyResponse: survey, clients: Clients{Streams: max(streams, 0)}, doubtful: min(others, unknown)}
	if others > unknown {
		seen.clients.Writes, seen.clients.Key = others-unknown, string(newest)
	}
	return seen
}

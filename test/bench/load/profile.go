package load

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"time"
)

// profile records the server's CPU profile during the measurement, if r.Profile is set and the server supports pprof. In a cluster it
// profiles the leader. The returned function waits for the profile. Profiling slows the server, so do not compare such a run with others.
func (r *Run) profile(ctx context.Context, n *node, p plan) func() error {
	if r.Profile == "" || r.Spec.Pprof == "" {
		return func() error { return nil }
	}
	done := make(chan error, 1)
	go func() {
		select {
		case <-ctx.Done():
			done <- ctx.Err()
		case <-time.After(p.warm):
			done <- fetchProfile(ctx, n.procs[n.leadership.leader].Client, r.Profile, p.measure)
		}
	}()
	return func() error { return <-done }
}

func fetchProfile(ctx context.Context, address, path string, d time.Duration) error {
	seconds := strconv.Itoa(max(1, int(d.Seconds())))
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/debug/pprof/profile?seconds="+seconds, nil)
	if err != nil {
		return fmt.Errorf("ask for a profile: %w", err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return fmt.Errorf("fetch a profile: %w", err)
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("fetch a profile: %w: %s", ErrWrong, resp.Status)
	}
	f, err := os.Create(path)
	if err != nil {
		return fmt.Errorf("keep a profile: %w", err)
	}
	_, copyErr := io.Copy(f, resp.Body)
	return firstError(copyErr, f.Close())
}

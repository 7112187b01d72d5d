package metrics

import "time"

// sends holds histograms of the time to send a watch response. That time includes encoding the events.
type sends struct{ events, each, answers, progress *histogram }

func newSends() sends {
	h := func() *histogram { return newSeconds(time.Millisecond, 14) }
	return sends{h(), h(), h(), h()}
}

// EventsSent records the time to send a watch response with events.
// AnswerSent does the same for a create or cancel reply, and ProgressSent for a progress notification.
func (m *Metrics) EventsSent(events int, took time.Duration) {
	m.sends.events.observe(int64(took))
	m.sends.each.observe(int64(took) / int64(events))
}
func (m *Metrics) AnswerSent(took time.Duration)   { m.sends.answers.observe(int64(took)) }
func (m *Metrics) ProgressSent(took time.Duration) { m.sends.progress.observe(int64(took)) }

func (s *sends) addTo(f *set) {
	f.histogram("etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds", "The total duration in seconds of running through the send loop watch stream response all events.", s.events)
	f.histogram("etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds", "The average duration in seconds of running through the send loop watch stream response, per event.", s.each)
	f.histogram("etcd_debugging_server_watch_send_loop_control_stream_duration_seconds", "The total duration in seconds of running through the send loop control stream response.", s.answers)
	f.histogram("etcd_debugging_server_watch_send_loop_progress_duration_seconds", "The total duration in seconds of running through the progress loop control stream response.", s.progress)
}

package h2_test

import (
	"math"
	"net/http"
	"testing"

	"golang.org/x/net/http2"

	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/listen/internal/h2"
)

// TestViolations sends frames that HTTP/2 forbids. With TLS the server must name the error, as etcd does.
func TestViolations(t *testing.T) {
	a := newAuthority(t)
	listeners := open(t, a.server(), "https://127.0.0.1:0")
	serve(t, listeners, func(o *listen.ServerOptions) {
		o.HTTP = http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/wait" {
				<-r.Context().Done()
			}
		})
	})
	waiting := func(w *wire) { w.open(1, false, ":path", "/wait") }
	answered := func(w *wire) { w.open(3, true, ":path", "/"); w.answer() }
	request := h2.Headers(":method", "GET", ":scheme", "https", ":path", "/")
	for code, cases := range map[http2.ErrCode]map[string]func(*wire){
		http2.ErrCodeProtocol: {
			"data on an idle stream":   func(w *wire) { w.WriteData(1, true, []byte("x")) },
			"reset of an idle stream":  func(w *wire) { w.WriteRSTStream(1, http2.ErrCodeCancel) },
			"window of an idle stream": func(w *wire) { w.WriteWindowUpdate(1, 1) },
			"a lower stream":           func(w *wire) { answered(w); w.open(1, true, ":path", "/") },
			"a promise":                func(w *wire) { w.WritePushPromise(http2.PushPromiseParam{StreamID: 1, PromiseID: 2, EndHeaders: true}) },
			"a setting for push":       func(w *wire) { w.WriteSettings(http2.Setting{ID: http2.SettingEnablePush, Val: 2}) },
			"a setting for frames":     func(w *wire) { w.WriteSettings(http2.Setting{ID: http2.SettingMaxFrameSize, Val: 1}) },
			"a priority above itself":  func(w *wire) { w.WritePriority(1, http2.PriorityParam{StreamDep: 1}) },
			"a request above itself": func(w *wire) {
				w.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, EndHeaders: true, BlockFragment: request, PadLength: 2, Priority: http2.PriorityParam{StreamDep: 1}})
			},
			"an interrupted header": func(w *wire) {
				w.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: request})
				w.WritePriority(1, http2.PriorityParam{})
			},
		},
		http2.ErrCodeStreamClosed: {
			"data after the end":    func(w *wire) { answered(w); w.WriteData(3, true, []byte("x")) },
			"data after a reset":    func(w *wire) { waiting(w); w.WriteRSTStream(1, http2.ErrCodeCancel); w.WriteData(1, true, []byte("x")) },
			"headers after the end": func(w *wire) { answered(w); w.open(3, true, ":path", "/") },
		},
		http2.ErrCodeFlowControl: {
			"the connection's window": func(w *wire) { w.WriteWindowUpdate(0, math.MaxInt32) },
			"a stream's window":       func(w *wire) { waiting(w); w.WriteWindowUpdate(1, math.MaxInt32) },
		},
	} {
		for name, send := range cases {
			t.Run(name, func(t *testing.T) {
				w := newWire(t, listeners[0], a.client())
				for acknowledged := false; !acknowledged; {
					frame, err := w.ReadFrame()
					if err != nil {
						t.Fatal(err)
					}
					f, ok := frame.(*http2.SettingsFrame)
					acknowledged = ok && f.IsAck()
				}
				send(w)
				var got http2.ErrCode
				switch f := w.answer().(type) {
				case *http2.GoAwayFrame:
					got = f.ErrCode
				case *http2.RSTStreamFrame:
					got = f.ErrCode
				default:
					t.Fatalf("got %v, want %v", f, code)
				}
				if got != code {
					t.Errorf("got %v, want %v", got, code)
				}
			})
		}
	}
}

// TestLargestWindows checks the limit from the other side: some clients open their windows as far as HTTP/2 allows.
func TestLargestWindows(t *testing.T) {
	a := newAuthority(t)
	listeners := open(t, a.server(), "https://127.0.0.1:0")
	serve(t, listeners, nil)
	w := newWire(t, listeners[0], a.client(), http2.Setting{ID: http2.SettingInitialWindowSize, Val: math.MaxInt32})
	w.WriteWindowUpdate(0, math.MaxInt32-h2.DefaultWindow)
	for id := uint32(1); id < 40; id += 2 {
		if id%4 == 1 {
			w.open(id, false, ":path", checkMethod, "content-type", "application/grpc")
		} else {
			w.open(id, false, ":path", "/")
		}
		w.WriteData(id, true, make([]byte, 5))
		for ended := false; !ended; {
			switch f := w.next().(type) {
			case *http2.DataFrame:
				if ended = f.StreamEnded(); f.Length > 0 {
					w.WriteWindowUpdate(0, f.Length)
					w.WriteWindowUpdate(id, f.Length)
				}
			case *http2.MetaHeadersFrame:
				ended = f.StreamEnded()
			case *http2.RSTStreamFrame:
				if f.ErrCode != http2.ErrCodeNo {
					t.Fatal(f)
				}
			case *http2.GoAwayFrame:
				t.Fatal(f)
			}
		}
	}
}

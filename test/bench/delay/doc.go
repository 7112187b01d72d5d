// Package delay imitates a network's latency on loopback. It knows no protocol above TCP, and needs Linux. A Proxy guarantees:
//
//  1. No byte arrives earlier than half a round trip after it was sent. The same holds for the end of a stream.
//  2. The proxy keeps reading while earlier bytes wait, so delays do not add up.
//
// TCP's handshake and acknowledgements are not delayed, and nothing is lost. All functions are safe for concurrent use.
package delay

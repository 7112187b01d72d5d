// Package corrupt tests corruption detection in a cluster of three. The tests stop a member, alter its database, and check
// how the cluster reacts. They also raise CORRUPT alarms through the API. Detection takes time, so the tests poll for it.
package corrupt

package ship

// Covers reports whether this server has seen that the backup has all changes of clients up to a position. It also works after Run.
func (s *Shipper) Covers(position int64) bool {
	st := s.current()
	return position <= st.covered || st.cursor != nil && position <= st.cursor.end.Position
}

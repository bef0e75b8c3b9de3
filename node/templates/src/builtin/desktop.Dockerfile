
# This continues the Dockerfile of `base`.
# Step: Installing the desktop
USER 0:0
ARG DESKTOP_PACKAGES="firefox-esr fonts-dejavu-core fonts-noto-color-emoji mousepad xfce4-terminal"
RUN <<'END'
set -e
/usr/lib/sandkeeper/apt-install adwaita-icon-theme dbus-x11 libgtk-3-bin net-tools procps scrot websockify x11-utils \
  x11-xserver-utils x11vnc xdg-utils xdotool xfce4 xvfb $DESKTOP_PACKAGES
# Installing the package would add a second Node.js, which noVNC's pages and its proxy do not need.
cd "$(mktemp -d)"
apt-get -q download novnc
dpkg -x novnc*.deb /
rm -r "$PWD"
# The SDK starts the proxy from here.
ln -s /usr/share/novnc /opt/noVNC
# Xvfb runs as the default user, who could not create this with the owner that it demands.
install -d -m 1777 /tmp/.X11-unix
END
ENV DISPLAY=:0
USER user

ARG PYTHON_IMAGE=python:3.15-slim-trixie

FROM ${PYTHON_IMAGE}
RUN python -m venv /opt/app && /opt/app/bin/pip install --no-cache-dir --quiet "pymysql[rsa]>=1.1,<2"
COPY app.py /opt/app/
USER nobody
ENTRYPOINT ["/opt/app/bin/python", "-u", "/opt/app/app.py"]
CMD ["sell"]
